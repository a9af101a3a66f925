//! Compiles the example's .proto, in pure Rust.

use prost::Message as _;
use std::{env, fs, path::PathBuf};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../greeter.proto");
    let descriptors = protox::compile(["greeter.proto"], [".."])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("greeter.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure().build_transport(false).compile_fds(descriptors)?;
    Ok(())
}
