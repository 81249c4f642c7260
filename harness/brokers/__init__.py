"""Extensions of kombu's transports: raw message access, lossless consuming and confirmed publishing."""
