"""Support files of the commands in scripts. None of them is a command."""
