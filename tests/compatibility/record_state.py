"""Lets a release write its stored formats, and keeps them in stored/RELEASE.zip.

usage: record_state.py RELEASE CHECKOUT LIBRARY_FOLDER

The library must be built from CHECKOUT. If that release has parameter servers, its Python package
must be on PYTHONPATH. Today's tersum-run starts the ranks.
"""

import shutil
import sys
import tempfile
import zipfile
from pathlib import Path

from compatibility_support import HERE, SYNC_METHODS, run


def record(checkout, library, work, kept):
    def built(name):
        source = HERE / f"programs/{name}.cpp"
        options = ["-std=c++20", "-ffp-contract=off", f"-I{checkout}/include"]
        linking = [f"-L{library}", f"-Wl,-rpath,{library}", "-ltersum"]
        run("g++", *options, source, "-o", work / name, *linking)
        return work / name

    checkpoints = built("checkpoints")
    for model in ("small", "large", "corrected"):
        run(checkpoints, "save", model, kept, ranks=3, cwd=kept, TERSUM_TRACE=work / model)
    shutil.copy(work / "small/timeline.json", kept)
    if (checkout / "include/tersum/model_sync.hpp").exists():
        model_sync = built("model_sync")
        for name, method in SYNC_METHODS.items():
            (kept / name).mkdir()
            run(model_sync, "save", method, "sync", ranks=3, cwd=kept / name)
        server = HERE / "programs/server_state.py"
        run(sys.executable, server, "save", kept, cwd=work, TERSUM_SECRET="of the record")
        shutil.copy(work / "server.next", kept)


def main(release, checkout, library):
    with tempfile.TemporaryDirectory() as folder:
        work, kept = Path(folder), Path(folder, "kept")
        kept.mkdir()
        record(Path(checkout).resolve(), Path(library).resolve(), work, kept)
        with zipfile.ZipFile(HERE / f"stored/{release}.zip", "w", zipfile.ZIP_DEFLATED) as archive:
            for file in sorted(path for path in kept.rglob("*") if path.is_file()):
                archive.write(file, file.relative_to(kept))


if __name__ == "__main__":
    main(*sys.argv[1:])
