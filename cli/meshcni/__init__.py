"""The CNI executable. ``plugin.py`` is a self-contained script, which `meshctl cni install` installs."""
