"""The entry point of the console script. Installed scripts of earlier releases name this module, too."""

from raftkv_cli.main import entry as entry
