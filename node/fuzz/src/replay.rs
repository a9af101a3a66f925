//! Feeds the seeds to the fuzz targets, so that both keep working and a fixed failure stays fixed.

mod cluster;
mod seeds;
mod targets;

use std::{collections::BTreeSet, panic::catch_unwind};
use targets::TARGETS;

#[test]
fn every_target_has_seeds_and_passes_those_of_all() {
    let seeds = seeds::by_target().expect("a readable corpus");
    let seeded: BTreeSet<_> = seeds.keys().map(String::as_str).collect();
    assert_eq!(seeded, BTreeSet::from(TARGETS.map(|target| target.name)));
    for (owner, inputs) in &seeds {
        assert!(!inputs.is_empty(), "{owner} has no seeds");
        for (name, input) in inputs {
            for target in &TARGETS {
                let outcome = catch_unwind(|| (target.run)(input));
                assert!(outcome.is_ok(), "{} fails on {owner}/{name}", target.name);
            }
        }
    }
}
