#!/bin/sh
# Creates the certificates that config/coordinator.yaml and config/worker.yaml refer to: a CA, both nodes and an
# admin, in certs/. Arguments are passed on to p2pctl; `scripts/generate_certs.sh --help` lists them.
set -eu
cd "$(dirname "$0")/.."
# A coordinator that started first has created the CA beside its certificate. Use that one, not a second.
if [ $# -eq 0 ] && [ -f ca_key.pem ] && [ ! -e certs/ca_cert.pem ]; then
    mkdir -p certs
    cp -p ca_cert.pem ca_key.pem certs/
    echo "Using the CA in $PWD, which a coordinator has created." >&2
fi
if command -v p2pctl >/dev/null 2>&1; then
    exec p2pctl certs generate "$@"
fi
exec cargo run --release -q -p p2pctl -- certs generate "$@"
