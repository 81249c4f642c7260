"""The frozen code that decides a result by inspecting the application."""
