"""The demo's input (`plan`), processes (`running`), display (`view`) and verification (`check`)."""
