//! Runs libFuzzer on the code that reads bytes from other nodes, clients and files. `scripts/fuzz.sh` builds and starts it.
//!
//! | file | contents |
//! |---|---|
//! | `targets` | one function per decoder of foreign bytes |
//! | `cluster` | an engine to feed inputs to, and a keyring that accepts everything |
//! | `seeds` | the first inputs: the files of `corpus/`, and the messages that two engines exchange |
//! | `replay` | the test that feeds the seeds to the targets, without libFuzzer |
//!
//! The arguments are libFuzzer's, so `FUZZ_TARGET` names the target. With `FUZZ_WRITE_SEEDS=DIR`, the program only writes each
//! target's seeds there and prints its name.

#![no_main]

mod cluster;
mod seeds;
mod targets;

use std::{env, fs, io, path::Path, process, sync::LazyLock};
use targets::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.name == name).unwrap_or_else(|| {
        eprintln!("no target {name:?}; there are {}", TARGETS.map(|target| target.name).join(", "));
        process::exit(2)
    })
});

libfuzzer_sys::fuzz_target!(init: init(), |bytes: &[u8]| (TARGET.run)(bytes));

fn init() {
    if let Some(directory) = env::var_os("FUZZ_WRITE_SEEDS") {
        write_seeds(directory.as_ref()).expect("a writable directory");
        process::exit(0);
    }
    LazyLock::force(&TARGET);
}

fn write_seeds(directory: &Path) -> io::Result<()> {
    for (target, inputs) in seeds::by_target()? {
        let directory = directory.join(&target);
        fs::create_dir_all(&directory)?;
        for (name, input) in inputs {
            fs::write(directory.join(name), input)?;
        }
        println!("{target}");
    }
    Ok(())
}
