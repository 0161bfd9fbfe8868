"""Runs a comparison beside the two servers of `controller_pair` in components.sh."""
import argparse, json, os, shutil, sys, tempfile, threading
from pathlib import Path

from sides import SIDES, launch


def parse_options(parser):
    parser.add_argument("--results", type=Path, help="keep logs and the objects that differ in this directory")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def beside_pair(layout, options, compare):
    """Runs this program again inside the layout, where `compare` returns whether it passes."""
    if options.inside:
        # After a failed watch, the comparison would use stale objects.
        threading.excepthook = lambda failure: (sys.excepthook(*failure[:3]), os._exit(1))
        sys.exit(not compare())
    directory = (options.results or Path(tempfile.mkdtemp(prefix="parity-"))).resolve()
    if launch(layout, directory, [*sys.argv, "--inside"]).wait():
        sys.exit(f"Differences read `reference => ours`. Logs and objects are in {directory}.")
    if not options.results:
        shutil.rmtree(directory)


def save(name, views):
    for side, view in zip(SIDES, views):
        Path(os.environ["LOGS"], f"{name}-{side}.json").write_text(json.dumps({key: entry.item for key, entry in view.items()}, indent=1))
