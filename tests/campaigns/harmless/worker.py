"""The app of a worker or of beat, configured by its environment."""

import os

from tests.campaigns.harmless.app import create_app

app = create_app(os.environ)
