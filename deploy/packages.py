"""Makes the wheel and the npm packages, for deploy/package.

Invariant: they hold the archive's `kauri` and its licences. Installing them downloads nothing, and runs nothing.
"""

import base64
import dataclasses
import hashlib
import io
import json
import pathlib
import platform
import re
import stat
import subprocess
import sys
import tarfile
import zipfile

# On PyPI and npm, `kauri` belongs to other projects.
NAME = "kauri-bin"
SUMMARY = "A Kafka-compatible cluster for your tests, with real faults. It needs no Docker and no Java."
README = f"""# Kauri

{SUMMARY}

    kauri dev -- pytest
    kauri dev -- npm test

The command finds three empty nodes in `KAURI_BOOTSTRAP`, and a schema registry in `KAURI_REGISTRY`.
See `kauri fault --help` for faults in your own tests, and `kauri fault-test --help` for a test of a whole service.
"""
NPM_PLATFORMS = ["linux-x64", "linux-arm64", "darwin-arm64"]
NPM_PROCESSORS = {"x86_64": "x64", "aarch64": "arm64", "arm64": "arm64"}
# Rust's oldest macOS on arm64.
MACOS = "11_0"


@dataclasses.dataclass
class File:
    data: bytes
    mode: int = 0o644


class Packages:
    def __init__(self, tree, version, is_published):
        """`tree` has the files of the archive."""
        self.processor = NPM_PROCESSORS[platform.machine()]
        self.npm_platform = f"{sys.platform}-{self.processor}"
        # `npm ci` fails if an optional dependency exists nowhere.
        self.npm_platforms = NPM_PLATFORMS if is_published else [self.npm_platform]
        program = tree / "bin/kauri"
        self.version = version
        self.program = File(program.read_bytes(), 0o755)
        self.licences = {name: File((tree / "share/doc/kauri" / name).read_bytes()) for name in ["LICENSE", "THIRD-PARTY-LICENSES"]}
        self.glibc = oldest_glibc(program) if sys.platform == "linux" else None

    def write(self, directory):
        self.wheel(directory)
        self.npm_program(directory)
        self.npm_launcher(directory)

    def wheel(self, directory):
        """PEP 427. pip copies the files of `scripts` into the path, so no Python runs."""
        system = f"manylinux_{self.glibc.replace('.', '_')}" if self.glibc else f"macosx_{MACOS}"
        tag = f"py3-none-{system}_{platform.machine()}"
        # Cargo's 0.2.0-rc.1 is Python's 0.2.0rc.1, and a file name has no room for the hyphen.
        version = self.version.replace("-", "")
        stem = f"{NAME.replace('-', '_')}-{version}"
        info = f"{stem}.dist-info"
        metadata = [
            "Metadata-Version: 2.4",
            f"Name: {NAME}",
            f"Version: {version}",
            f"Summary: {SUMMARY}",
            "License-Expression: Apache-2.0",
            *(f"License-File: {name}" for name in self.licences),
            "Description-Content-Type: text/markdown",
        ]
        files = {
            f"{stem}.data/scripts/kauri": self.program,
            **{f"{info}/licenses/{name}": file for name, file in self.licences.items()},
            f"{info}/METADATA": lines(*metadata, "", README),
            f"{info}/WHEEL": lines("Wheel-Version: 1.0", "Generator: kauri", "Root-Is-Purelib: false", f"Tag: {tag}"),
        }
        records = [f"{name},sha256={digest(file.data)},{len(file.data)}" for name, file in files.items()]
        files[f"{info}/RECORD"] = lines(*records, f"{info}/RECORD,,")
        path = directory / f"{stem}-{tag}.whl"
        with zipfile.ZipFile(path, "w") as wheel:
            for name, file in files.items():
                entry = zipfile.ZipInfo(name)
                entry.external_attr = (stat.S_IFREG | file.mode) << 16
                wheel.writestr(entry, file.data, zipfile.ZIP_DEFLATED)

    def npm_program(self, directory):
        fields = {"os": [sys.platform], "cpu": [self.processor], "preferUnplugged": True}
        if self.glibc:
            fields |= {"libc": ["glibc"], "glibc": self.glibc}
        self.npm(directory, f"{NAME}-{self.npm_platform}", fields, {"kauri": self.program, **self.licences})

    def npm_launcher(self, directory):
        fields = {"bin": {"kauri": "kauri.js"}, "optionalDependencies": {f"{NAME}-{it}": self.version for it in self.npm_platforms}}
        script = File((pathlib.Path(__file__).parent / "npm/kauri.js").read_bytes(), 0o755)
        self.npm(directory, NAME, fields, {"kauri.js": script, "LICENSE": self.licences["LICENSE"]})

    def npm(self, directory, name, fields, files):
        manifest = {"name": name, "version": self.version, "description": SUMMARY, "license": "Apache-2.0", **fields}
        files = {"package.json": lines(json.dumps(manifest, indent=2)), "README.md": lines(README), **files}
        path = directory / f"{name}-{self.version}.tgz"
        with tarfile.open(path, "w:gz", compresslevel=6) as tar:
            for file_name, file in files.items():
                member = tarfile.TarInfo(f"package/{file_name}")
                member.size = len(file.data)
                member.mode = file.mode
                tar.addfile(member, io.BytesIO(file.data))


def oldest_glibc(program):
    """The oldest one that runs the program is the newest one that its symbols name."""
    versions = subprocess.check_output(["readelf", "--version-info", program], encoding="utf-8")
    minors = re.findall(r"Name: GLIBC_2\.(\d+)", versions)
    if not minors:
        sys.exit("the packages need a `kauri` that is linked with glibc; build them on Debian")
    return f"2.{max(map(int, minors))}"


def lines(*texts):
    return File("".join(f"{text}\n" for text in texts).encode())


def digest(data):
    return base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
