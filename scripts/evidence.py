"""Exit with an error that names the methods whose evidence is stale, if there are any."""

import sys

from fallline.claims.evidence import stale_methods

if __name__ == "__main__":
    methods = stale_methods()
    if methods:
        sys.exit(f"The evidence of these methods is stale: {', '.join(methods)}.\nRun `make evidence`.")
