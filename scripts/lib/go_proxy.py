"""Makes a Go module proxy of the libraries in Debian's golang-*-dev packages, so that commands with Go modules work without a
network. Each module has one version, v1.0.0. For scripts/checks/check_docs.sh.

Usage: go_proxy.py DIRECTORY, then GOPROXY=file://DIRECTORY GOSUMDB=off go ..."""

import os
import sys
import zipfile

SOURCES = "/usr/share/gocode/src"
VERSION = "v1.0.0"
# A module within another one, which Debian's package includes without its go.mod.
NESTED = "google.golang.org/grpc/cmd/protoc-gen-go-grpc"


def modules():
    """Returns the paths of all modules."""
    found = [os.path.relpath(folder, SOURCES) for folder, _, files in os.walk(SOURCES) if "go.mod" in files]
    return sorted({*found, NESTED})


def sources(module, others):
    """Yields the source files of a module, without those of modules within it."""
    for folder, inner, files in os.walk(os.path.join(SOURCES, module)):
        inner[:] = [name for name in inner if os.path.relpath(os.path.join(folder, name), SOURCES) not in others]
        yield from (os.path.join(folder, name) for name in files if name.endswith((".go", ".s", ".h")))


def publish(module, others, directory):
    """Writes the files by which `go` finds and downloads a module."""
    versions = os.path.join(directory, module, "@v")
    os.makedirs(versions)
    requirements = "".join(f"require {other} {VERSION}\n" for other in others if other != module)
    definition = f"module {module}\n\ngo 1.17\n\n{requirements}"
    for name, text in [("list", VERSION), (f"{VERSION}.info", f'{{"Version": "{VERSION}"}}'), (f"{VERSION}.mod", definition)]:
        with open(os.path.join(versions, name), "w", encoding="utf-8") as file:
            file.write(text)
    with zipfile.ZipFile(os.path.join(versions, f"{VERSION}.zip"), "w") as archive:
        archive.writestr(f"{module}@{VERSION}/go.mod", definition)
        for path in sources(module, others):
            archive.write(path, f"{module}@{VERSION}/{os.path.relpath(path, os.path.join(SOURCES, module))}")


def main():
    every = modules()
    for module in every:
        publish(module, every, sys.argv[1])


if __name__ == "__main__":
    main()
