//! The source of a node's configuration, read at start and again at each reload.

use super::{Config, ConfigErrors};
use std::path::{Path, PathBuf};

/// A configuration file, overridden by the environment and then by `--set`.
#[derive(Clone, Debug)]
pub struct ConfigFile {
    path: PathBuf,
    sets: Vec<String>,
}

impl ConfigFile {
    /// The file at `path`, overridden by `sets` (`KEY=VALUE`).
    pub fn new(path: impl Into<PathBuf>, sets: Vec<String>) -> Self {
        Self { path: path.into(), sets }
    }

    /// The path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads all sources as they are now. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// All errors in all sources.
    pub fn load(&self) -> Result<Config, ConfigErrors> {
        Config::load(&self.path, std::env::vars_os(), &self.sets)
    }
}
