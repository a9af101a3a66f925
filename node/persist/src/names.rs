//! State files whose names are configured: their contents follow a new name.

use super::{PersistError, StateDirectory, StateFile, disk};
use std::{collections::BTreeMap, fs, io, path::Path};

/// Maps each file's default name to its name at the last start. The file is hidden, so that no configured name can be the same.
const FILE: &str = ".file_names.json";

impl StateDirectory {
    /// Renames the files, and their journals, whose configured name has changed since the last call. `names` has the
    /// default name and the configured name of each file. After a crash, the next call finishes the work.
    ///
    /// # Errors
    ///
    /// If the disk fails, or another file has a new name already; nothing is renamed then.
    pub fn follow_names(&self, names: &[(&str, &str)]) -> Result<(), PersistError> {
        let (file, loaded) = StateFile::<BTreeMap<String, String>>::load(self, FILE)?;
        let before = loaded.ok().unwrap_or_default();
        let is_configured = |name: &str| names.iter().any(|&(_, configured)| configured == name);
        let mut renames = Vec::new();
        for &(default, name) in names {
            let former = match before.get(default) {
                Some(former) => former,
                // Earlier releases stored no names. The file is taken to have its configured name already if that name exists, or
                // if the default name is now configured for a file.
                None if self.path().join(name).exists() || is_configured(default) => name,
                None => default,
            };
            for suffix in ["", ".journal"] {
                let from = self.path().join(format!("{former}{suffix}"));
                let to = self.path().join(format!("{name}{suffix}"));
                if from != to && from.exists() {
                    check_vacant(&from, &to)?;
                    renames.push((from, to));
                }
            }
        }
        for (from, to) in renames {
            let renamed = disk::rename(&from, &to).and_then(|()| self.sync());
            renamed.map_err(|source| PersistError::Write { path: to.clone(), source })?;
            p2p_types::info!(from = %from.display(), to = %to.display(), "state file renamed");
        }
        let current = names.iter().map(|&(default, name)| (default.to_owned(), name.to_owned())).collect();
        if current == before { Ok(()) } else { file.save(&current) }
    }
}

/// Fails if renaming `from` would overwrite other contents at `to`. A copy of `from` may be replaced.
fn check_vacant(from: &Path, to: &Path) -> Result<(), PersistError> {
    if !to.exists() || fs::read(from).is_ok_and(|from| fs::read(to).is_ok_and(|to| from == to)) {
        return Ok(());
    }
    let message = format!(
        "it is the new name of {}, but has other contents; move it away, or choose another name",
        from.display()
    );
    Err(PersistError::Write {
        path: to.to_owned(),
        source: io::Error::new(io::ErrorKind::AlreadyExists, message),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contents_follow_their_name_and_replace_no_other_file() {
        let home = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(home.path()).unwrap();
        let read = |name: &str| fs::read_to_string(home.path().join(name)).unwrap();
        for name in ["a", "a.journal", "taken"] {
            fs::write(home.path().join(name), name).unwrap();
        }
        for name in ["b", "c", "c", "a"] {
            directory.follow_names(&[("a", name)]).unwrap();
            directory.follow_names(&[("a", "taken")]).unwrap_err();
            assert_eq!([name, &format!("{name}.journal"), "taken"].map(read), ["a", "a.journal", "taken"]);
        }
    }
}
