"""The wheel and the npm packages install as the guide says, and work without Rust or another `kauri` in the path."""

import filecmp
import json
import os
import pathlib
import re
import shutil
import statistics
import sys
import time

import pytest

from harness import ROOT, TOOLS
from harness.programs import WORK, Page, Program, listing, passed, run

GUIDE = "docs/guide/cluster-in-tests.md"
FAULT_GUIDE = "docs/guide/fault-testing.md"
HERE = pathlib.Path(__file__).parent
PROGRAM = pathlib.Path(shutil.which("kauri"))
CHECKERS = TOOLS / "package-checkers/bin"


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    directory = tmp_path_factory.mktemp("packages")
    run(ROOT / "deploy/package", "--programs", PROGRAM.parent, "--output", directory)
    yield directory
    shutil.rmtree(directory)


@pytest.fixture(autouse=True)
def plain_machine(packages, directory, monkeypatch):
    for file in packages.iterdir():
        shutil.copy(file, directory)
    (directory / "bin").mkdir()
    for name in "node", "npm":
        (directory / "bin" / name).symlink_to(shutil.which(name))
    kept = [it for it in os.get_exec_path() if not any(shutil.which(name, path=it) for name in ["cargo", "kauri"])]
    monkeypatch.setenv("PATH", os.pathsep.join([f"{directory}/venv/bin", f"{directory}/bin", *kept]))


def test_the_wheel():
    [wheel] = WORK.glob("*.whl")
    tag = wheel.stem.rpartition("-")[2]
    run(CHECKERS / "auditwheel", "show", wheel, prints=rf'platform\s+tag:\s+"{tag}"')
    run(CHECKERS / "twine", "check", "--strict", wheel)
    run(sys.executable, "-m", "venv", "venv")
    for system in "musllinux_1_2_x86_64", "win_amd64", "manylinux_2_17_x86_64":
        options = ["--no-index", "--find-links", ".", "--only-binary", ":all:", "--platform", system]
        run("pip", "download", *options, "kauri-bin", code=1, prints="No matching distribution")
    run(*Page(GUIDE, {}).block("pip install"))
    assert filecmp.cmp(WORK / "venv/bin/kauri", PROGRAM, shallow=False)

    run("kauri", "dev", "--", sys.executable, "-m", "pytest", shutil.copy(HERE / "suite.py", WORK), prints="2 passed")
    (WORK / "billing.py").write_text(listing(FAULT_GUIDE, "python"))
    run(*Page(FAULT_GUIDE, {"-- python": f"--repeats 0 -- {sys.executable}"}).block("billing.py"), code=1, prints="is stored twice")
    starts = [-time.time() + float(run("kauri", "dev", "--", "date", "+%s.%N")) for _ in range(9)]
    passed(f"the wheel has {wheel.stat().st_size / 1e6:.0f} MB, and a command starts after {statistics.median(starts):.2f} s")


def test_the_npm_packages():
    for package in WORK.glob("*.tgz"):
        run("npm", "publish", "--dry-run", package)
    shutil.copy(HERE / "suite.js", WORK)
    (WORK / "package.json").write_text(json.dumps({"scripts": {"test": "kauri dev -- node --test suite.js"}}))
    run(*Page(GUIDE, {}).block("npm install"))
    run("npm", "ci")
    [program] = WORK.glob("node_modules/kauri-bin-*/kauri")
    assert filecmp.cmp(program, PROGRAM, shallow=False)
    run("npm", "test", prints="pass 1")

    launcher = WORK / "node_modules/.bin/kauri"
    command = Program(launcher, "dev", "--", "sh", "-c", "trap 'exit 5' TERM; echo waiting; sleep 600 & wait")
    command.until_output("^waiting")
    command.process.terminate()
    command.wait(code=5)

    other_systems = {
        "no program for win32": "Object.defineProperty(process, 'platform', {value: 'win32'})",
        "Alpine": "process.report.getReport = () => ({header: {}})",
        "this system has 2.9": "process.report.getReport = () => ({header: {glibcVersionRuntime: '2.9'}})",
    }
    for message, disguise in other_systems.items():
        run("node", "--eval", f"{disguise}; require('{launcher}')", code=125, prints=f"{re.escape(message)}.*linux-x64")
    shutil.rmtree(program.parent)
    run(launcher, code=125, prints="is not installed")
