//! Lists and reads the files of the drop-in directory (`node.d/` beside `node.yaml`).
//!
//! A *drop-in* is a YAML file that adds items to a few lists of the configuration, so that an application can be deployed without
//! editing the main file.

use super::{error::Problem, sources::read_text, writers::Writers};
use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

/// The lists that a drop-in may add to.
pub(super) const KEYS: [&str; 3] = ["services", "listeners", EXCHANGE_KEY];
/// The list that grants rights, and so is accepted only from a file that no other user can write.
pub(super) const EXCHANGE_KEY: &str = "token_exchange";
/// Enough for one file per service and listener.
const MAX_FILES: usize = 512;
const MAX_TOTAL_MIB: usize = 4;

/// The contents of a drop-in file, and who can change them.
pub(super) struct DropIn {
    pub(super) text: String,
    pub(super) writers: Writers,
}

/// The drop-ins of the configuration at `main`, sorted by name. Each has its path, and its contents or its problem. A problem of
/// the whole directory is returned as the only item, with the directory's path.
pub(super) fn read(main: &Path) -> Vec<(PathBuf, Result<DropIn, Problem>)> {
    let directory = main.with_extension("d");
    let paths = match list(&directory) {
        Ok(paths) => paths,
        Err(error) => return vec![(directory, Err(unreadable(&error)))],
    };
    let mut files = Vec::new();
    let mut bytes = 0;
    for path in paths {
        let file = read_file(&path);
        bytes += file.as_ref().map_or(0, |file| file.text.len());
        if files.len() == MAX_FILES || bytes > MAX_TOTAL_MIB << 20 {
            let reason = format!("expected at most {MAX_FILES} YAML files, of {MAX_TOTAL_MIB} MiB in all");
            return vec![(directory, Err(Problem::Rule(reason)))];
        }
        files.push((path, file));
    }
    files
}

/// The drop-ins in `directory`, sorted; empty if there is no such directory. Stops at one more than [`MAX_FILES`], so that the
/// caller can detect that there are too many.
fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        // A dangling link is an error: a volume that is not mounted must not remove services.
        Err(error) if error.kind() == ErrorKind::NotFound && !directory.is_symlink() => return Ok(Vec::new()),
        Err(error) if error.kind() == ErrorKind::NotADirectory => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut paths = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if is_drop_in(&path) {
            paths.push(path);
        }
        if paths.len() > MAX_FILES {
            break;
        }
    }
    paths.sort();
    Ok(paths)
}

/// Whether `path` is a YAML file that is not hidden. Editors, Ansible and package managers hide their leftovers, or give them
/// another extension.
fn is_drop_in(path: &Path) -> bool {
    let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    let is_yaml = path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
    is_yaml && !is_hidden && !path.is_dir()
}

fn read_file(path: &Path) -> Result<DropIn, Problem> {
    let target = path.canonicalize().map_err(|error| unreadable(&error))?;
    // Opening a pipe would block. A link to /dev/null masks a file, as in systemd.
    if !target.is_file() && target != Path::new("/dev/null") {
        return Err(Problem::Rule("is not a regular file".to_owned()));
    }
    let file = File::open(&target).map_err(|error| unreadable(&error))?;
    let writers = Writers::of(&file, path).map_err(|error| unreadable(&error))?;
    let text = read_text(file).map_err(|problem| {
        if let Problem::Unreadable(error) = &problem { unreadable(error) } else { problem }
    })?;
    Ok(DropIn { text, writers })
}

/// The problem of an unreadable drop-in. [`Problem::Unreadable`] would advise `--config`, which concerns only the main file.
fn unreadable(error: &io::Error) -> Problem {
    Problem::Rule(format!("cannot be read: {error}; make it readable for the node's user, or remove it"))
}
