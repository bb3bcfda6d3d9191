"""The program that runs inside.py in a container's namespace. Imports are most of its cost."""

import gc

from meshd.system.process import imports

if __name__ == "__main__":
    gc.disable()
    with imports.sparingly():
        from meshd.features.diagnose.evidence import inside

    inside.main()
