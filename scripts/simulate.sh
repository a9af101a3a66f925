#!/bin/sh
# Runs clusters of the protocol engine in virtual time, in a release build. Not part of `cargo test`, which runs a few seeds.
#
#   scripts/simulate.sh [campaign]                    random faults, after which all nodes must agree: 1,000 seeds with 3 to
#                                                     64 nodes, then 20 seeds with 1,000 nodes
#   scripts/simulate.sh campaign FIRST..END [NODES]   only these seeds, with NODES nodes or a range FROM..BELOW (3..65)
#   scripts/simulate.sh figures [SIZES] [LOSS]        CSV with a line for each size (16,64,128,256,512,1000), at LOSS (0.01);
#                                                     without SIZES, also the tables of failure detection
#   scripts/simulate.sh vast [SIZES] [LOSS]           how fast one change spreads among 10,000 nodes; needs 20 GB of memory
#   scripts/simulate.sh relays                        1,000 nodes, 90 % of them outbound-only, whose relays restart
#   scripts/simulate.sh speed                         how long ten minutes of 1,000 nodes take
#   scripts/simulate.sh leases [FIRST..END]           several deploys at once, under faults: 10,000 seeds
#
# With --debug first, it reuses the build of the tests.
# A failing run prints its seed and its last events, and makes the exit code non-zero.
set -eu
cd "$(dirname "$0")/.."

build="--release -p p2p-gossip"
[ "${1:-}" != leases ] || build="--release -p p2p-lease"
if [ "${1:-}" = --debug ]; then
    build=--workspace
    shift
fi

simulate() {
    # shellcheck disable=SC2086  # several words
    cargo test $build --locked --test sim -- --ignored --nocapture --exact "$1"
}

# campaign SEEDS NODES
campaign() {
    case $2 in
        *..*) SIM_NODES=$2 ;;
        *) SIM_NODES=$2..$(($2 + 1)) ;;
    esac
    SIM_SEEDS=$1
    export SIM_SEEDS SIM_NODES
    simulate chaos::campaign
}

what=${1:-campaign}
case $what in
    -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0" ;;
    figures)
        SIM_SIZES=${2:-16,64,128,256,512,1000} SIM_LOSS=${3:-0.01}
        export SIM_SIZES SIM_LOSS
        simulate figures::figures
        # shellcheck disable=SC2086  # several words
        [ $# -gt 1 ] || cargo test $build --locked --lib -- --ignored --nocapture membership::tests::measure
        ;;
    vast)
        SIM_SIZES=${2:-10000} SIM_LOSS=${3:-0.01}
        export SIM_SIZES SIM_LOSS
        simulate figures::vast
        ;;
    relays) simulate relays::a_thousand ;;
    speed) simulate figures::speed ;;
    leases)
        # shellcheck disable=SC2086  # several words
        LEASE_SEEDS=${2:-0..10000} cargo test $build --locked --lib every_seed_keeps_the_lease_invariants
        ;;
    campaign)
        if [ $# -gt 1 ]; then
            campaign "$2" "${3:-3..65}"
        else
            code=0
            campaign 0..1000 3..65 || code=$?
            campaign 0..20 1000 || code=$?
            exit "$code"
        fi
        ;;
    *) echo "simulate.sh: unknown command $what; use campaign, figures, vast, relays, speed or leases, or see --help" >&2; exit 2 ;;
esac
