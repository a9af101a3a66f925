//! The file of a user's contexts: reading, searching and changing it.
//!
//! A *context* is a named set of connection settings: the endpoints of a cluster, its CA, and the caller's credentials. p2pctl
//! uses the *current* context by default.

use super::{Context, DEV};
use crate::{
    error::Failure,
    files,
    output::{Output, quoted},
};
use p2p_config::raw;
use p2p_types::suggest::nearest;
use serde::{Deserialize, Serialize};
use serde_yaml::Value;
use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

const HEADER: &str =
    "# Contexts of p2pctl; select one with `p2pctl context use NAME`. A change keeps no comments.\n";

/// All contexts of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contexts {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) current: Option<String>,
    #[serde(default)]
    pub(crate) contexts: Vec<Context>,
    /// Fields written by another release, which are kept.
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
    #[serde(skip)]
    pub(super) path: PathBuf,
}

/// Creates the directory of `file`, with access for its owner only.
fn create_directory(file: &Path) -> io::Result<()> {
    let directory = file.parent().unwrap_or(Path::new("/"));
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// `$XDG_CONFIG_HOME/p2pctl/config.yaml`, or `~/.config/p2pctl/config.yaml` if that is not set; `None` without a home directory.
fn path() -> Option<PathBuf> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let home = absolute("XDG_CONFIG_HOME").or_else(|| absolute("HOME").map(|home| home.join(".config")));
    home.map(|home| home.join("p2pctl/config.yaml"))
}

/// Whether root runs with the home of another user, as under `sudo -E`. That user could read neither the files that root
/// writes there nor the keys that they name.
fn is_in_home_of_other_user(path: &Path, is_root: bool) -> bool {
    let home = path.ancestors().find_map(|part| fs::metadata(part).ok());
    is_root && home.is_some_and(|home| home.uid() != 0)
}

/// Whether `error` means that this user has no file of contexts. That includes a file in the home of another user that cannot be
/// accessed: `sudo -E`, `setpriv` and containers that run as another user leave HOME unchanged.
fn is_absent(path: &Path, error: &io::Error) -> bool {
    let is_in_closed_directory =
        error.kind() == io::ErrorKind::PermissionDenied && fs::metadata(path).is_err();
    error.kind() == io::ErrorKind::NotFound || is_in_closed_directory
}

impl Contexts {
    /// Reads the user's contexts for use, with absolute paths; a missing file has no contexts.
    pub(crate) fn load() -> Result<Self, Failure> {
        let mut loaded = Self::as_written()?;
        let directory = loaded.path.parent().unwrap_or(Path::new("/"));
        let absolute = |file: &Path| directory.join(raw::expand_home(file).as_deref().unwrap_or(file));
        for context in &mut loaded.contexts {
            let files = [&mut context.ca, &mut context.cert, &mut context.key, &mut context.token];
            for file in files.into_iter().flatten() {
                *file = absolute(file);
            }
            for endpoint in context.endpoint.iter_mut().chain(&mut context.other_endpoints) {
                if let Some(socket) = endpoint.strip_prefix("unix:") {
                    *endpoint = format!("unix:{}", absolute(Path::new(socket)).display());
                }
            }
        }
        Ok(loaded)
    }

    /// Reads the user's contexts for a change, which must keep `~/` and relative paths.
    fn as_written() -> Result<Self, Failure> {
        path().map_or_else(|| Ok(Self::default()), Self::read)
    }

    /// Parses the file at `path`. Refuses a context that has a token in place of the path of its file.
    fn read(path: PathBuf) -> Result<Self, Failure> {
        let text = match files::read_pem(&path) {
            Err(error) if is_absent(&path, &error) => return Ok(Self { path, ..Self::default() }),
            Err(error) => return Err(Failure::usage(format!("cannot read {}: {error}", path.display()))),
            Ok(text) => text,
        };
        let unusable = |reason: String| {
            Failure::usage(format!("{} holds no contexts: {reason}", path.display()))
                .hint("Fix the file, or delete it to start over")
        };
        let text = String::from_utf8(text).map_err(|error| unusable(error.to_string()))?;
        // A file with nothing but comments is null.
        let read: Option<Self> = raw::document(&text).map_err(unusable)?;
        let contexts = Self { path, ..read.unwrap_or_default() };
        // Messages and lists print the path, so it must not be the secret itself.
        let is_token = |file: &PathBuf| {
            file.to_string_lossy().parse().is_ok_and(|token: p2p_client::Token| token.scope().is_some())
        };
        match contexts.contexts.iter().find(|context| context.token.as_ref().is_some_and(is_token)) {
            Some(context) => Err(Failure::usage(format!(
                "context {}: `token` takes the path of a file, not the token itself",
                context.name
            ))
            .hint(&format!("Fix it in {}", contexts.path.display()))),
            None => Ok(contexts),
        }
    }

    /// Warns of keys that have no effect. They stay in the file, since a later release may have written them.
    pub(crate) fn warn_of_unknown_keys(&self, output: &Output) {
        for key in self.other.keys().chain(self.contexts.iter().flat_map(|context| context.other.keys())) {
            let similar = nearest(
                key,
                ["current", "contexts", "name", "endpoint", "other_endpoints", "ca", "cert", "key", "token"],
            );
            let suggestion = match similar {
                Some(similar) if similar != key => format!("; did you mean {similar}?"),
                Some(_) | None => String::new(),
            };
            output.note(&format!(
                "warning: {}: the unknown key {key:?} is ignored{suggestion}",
                self.path.display()
            ));
        }
    }

    /// Writes the file. The caller has to lock the file before reading it, so that no change is lost.
    fn save(&self) -> Result<(), Failure> {
        let failed =
            |reason: String| Failure::other(format!("cannot write {}: {reason}", self.path.display()));
        let yaml = serde_yaml::to_string(self).map_err(|error| failed(error.to_string()))?;
        let write = || {
            create_directory(&self.path)?;
            // Follow a symlink instead of replacing it.
            let target = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
            files::replace(&target, &format!("{HEADER}{yaml}"), fs::metadata(&target).ok().as_ref())
        };
        write().map_err(|error: io::Error| failed(error.to_string()))
    }

    /// Looks up a context by name.
    pub(crate) fn find(&self, name: &str) -> Result<&Context, Failure> {
        let context = self.contexts.iter().find(|context| context.name == name);
        context.ok_or_else(|| {
            let failure = Failure::not_found(format!("no context named {name:?}"));
            match nearest(name, self.contexts.iter().map(|context| context.name.as_str())) {
                Some(nearest) => failure.hint(&format!("Did you mean {nearest}?")),
                None => failure.hint("`p2pctl context list` shows all contexts"),
            }
        })
    }

    /// The current context.
    pub(crate) fn current(&self) -> Result<Option<&Context>, Failure> {
        self.current.as_deref().map(|name| self.find(name)).transpose()
    }

    /// Makes the context of that name the current one, and returns it.
    pub(crate) fn choose(name: &str) -> Result<Context, Failure> {
        let _lock = path().map(|path| files::lock(&path));
        let mut contexts = Self::as_written()?;
        let context = contexts.find(name)?.clone();
        if contexts.current.as_deref() != Some(name) {
            contexts.current = Some(name.to_owned());
            contexts.save()?;
        }
        Ok(context)
    }

    /// Saves `new`, and returns a note for the user; `None` if the same context is saved already. Never replaces another context.
    pub(crate) fn add_new(new: Context) -> Result<Option<String>, Failure> {
        let Some(path) = path() else {
            return Err(Failure::usage("there is no place for contexts; set HOME or XDG_CONFIG_HOME"));
        };
        if is_in_home_of_other_user(&path, rustix::process::geteuid().is_root()) {
            let text = format!("{} belongs to another user; run the command without sudo", path.display());
            return Err(Failure::usage(text));
        }
        // An error is ignored here, because saving reports an unusable directory.
        let _lock = create_directory(&path).and_then(|()| files::lock(&path));
        let mut contexts = Self::read(path)?;
        let name = new.name.clone();
        match contexts.find(&name) {
            Ok(existing) if *existing == new => Ok(None),
            Ok(_) => Err(Failure::usage(format!("the context {name:?} exists, with other settings")).hint(
                &format!("Choose another name, or first run `p2pctl context remove {}`", quoted(&name)),
            )),
            Err(_) => {
                let is_current = contexts.add(new);
                contexts.save()?;
                Ok(Some(contexts.saved_note(&name, is_current)))
            }
        }
    }

    /// Removes the contexts whose certificates were in `directory`, which has been deleted.
    pub(crate) fn forget(directory: &Path) -> Result<(), Failure> {
        Self::remove(|context| context.ca.as_ref().is_some_and(|ca| ca.starts_with(directory))).map(drop)
    }

    /// Removes the contexts that are `unwanted`, and returns whether any was removed.
    pub(crate) fn remove(unwanted: impl Fn(&Context) -> bool) -> Result<bool, Failure> {
        Self::change(|contexts| {
            for removed in contexts.contexts.extract_if(.., |context| unwanted(context)) {
                contexts.current.take_if(|current| *current == removed.name);
            }
        })
    }

    /// Makes the context of `p2pctl dev` no longer the current one. Returns whether it was the current one.
    pub(crate) fn leave_dev() -> Result<bool, Failure> {
        Self::change(|contexts| drop(contexts.current.take_if(|current| current == DEV)))
    }

    /// Edits the file, if it exists, and returns whether its content has changed.
    fn change(edit: impl FnOnce(&mut Self)) -> Result<bool, Failure> {
        let Some(path) = path().filter(|path| path.exists()) else { return Ok(false) };
        let _lock = files::lock(&path);
        let before = Self::read(path)?;
        let mut contexts = before.clone();
        edit(&mut contexts);
        if contexts == before {
            return Ok(false);
        }
        contexts.save().map(|()| true)
    }

    /// Adds `new`, or updates the context of that name; its endpoints stay unless `new` starts with another. Returns whether
    /// `new` is the current context. It becomes current only if no context is current, or if its name is new and the current
    /// context is that of `p2pctl dev`.
    fn add(&mut self, new: Context) -> bool {
        let is_new = self.contexts.iter().all(|existing| existing.name != new.name);
        let replaces_dev = is_new && self.current.as_deref() == Some(DEV);
        if self.current.is_none() || replaces_dev {
            self.current = Some(new.name.clone());
        }
        let current = self.current.as_ref() == Some(&new.name);
        match self.contexts.iter_mut().find(|existing| existing.name == new.name) {
            Some(existing) => {
                if new.endpoint.is_some() && new.endpoint != existing.endpoint {
                    existing.endpoint = new.endpoint;
                    existing.other_endpoints = new.other_endpoints;
                }
                existing.ca = new.ca;
                existing.cert = new.cert;
                existing.key = new.key;
                existing.token = new.token;
            }
            None => self.contexts.push(new),
        }
        current
    }

    /// The note that the context `name` was saved, and which context is the current one.
    fn saved_note(&self, name: &str, is_current: bool) -> String {
        let path = self.path.display();
        if is_current {
            return format!(
                "Saved context {name} to {path}. It is the current context, which p2pctl uses by default."
            );
        }
        let current = self.current.as_deref().unwrap_or_default();
        format!(
            "Saved context {name} to {path}. The current context is still {current}; `p2pctl context use {}` switches to it.",
            quoted(name)
        )
    }
}

impl Context {
    /// Saves this context, and prints a note on the result. A failure to save does not fail the verb. Returns whether it is the
    /// current context, or `None` if it was not saved.
    pub(crate) fn save_with_note(self, output: &Output) -> Option<bool> {
        let path = path()?;
        if is_in_home_of_other_user(&path, rustix::process::geteuid().is_root()) {
            output.note(&format!("No context was saved: {} belongs to another user.", path.display()));
            return None;
        }
        // An error is ignored here, because saving reports an unusable directory.
        let _lock = create_directory(&path).and_then(|()| files::lock(&path));
        match self.save_to(path, output) {
            Ok(is_current) => Some(is_current),
            Err(failure) => {
                output.note(&format!("No context was saved: {}", failure.message));
                None
            }
        }
    }

    /// Adds this context to the locked file at `path`, with a note if the file changes. Returns whether it is the current
    /// context.
    fn save_to(self, path: PathBuf, output: &Output) -> Result<bool, Failure> {
        let name = self.name.clone();
        let mut contexts = Contexts::read(path)?;
        let before = contexts.clone();
        let is_current = contexts.add(self);
        if contexts != before {
            contexts.save()?;
            output.note(&contexts.saved_note(&name, is_current));
        }
        Ok(is_current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    fn context(name: &str) -> Context {
        Context { name: name.to_owned(), ca: Some(format!("/{name}.pem").into()), ..Context::default() }
    }

    #[test]
    fn the_first_one_becomes_current_and_no_other_takes_its_place() {
        let mut contexts = Contexts::default();
        assert!(contexts.add(context("shop")));
        assert!(!contexts.add(context("dev")));
        assert_eq!(contexts.current().expect("known").expect("some").name, "shop");
    }

    #[test]
    fn only_a_new_one_takes_the_place_of_dev() {
        let mut contexts = Contexts::default();
        contexts.add(context(DEV));
        assert!(contexts.add(context("shop")));
        contexts.current = Some(DEV.to_owned());
        assert!(!contexts.add(context("shop")));
    }

    #[test]
    fn an_updated_context_keeps_omitted_settings() {
        let mut contexts = Contexts::default();
        contexts.add(Context { endpoint: Some("10.0.0.5:8001".to_owned()), ..context("shop") });
        contexts.add(Context { ca: Some("/new.pem".into()), ..context("shop") });
        let shop = contexts.find("shop").expect("there");
        assert_eq!(shop.endpoint.as_deref(), Some("10.0.0.5:8001"));
        assert_eq!((contexts.contexts.len(), shop.ca.as_deref()), (1, Some(Path::new("/new.pem"))));
    }

    #[test]
    fn root_leaves_nothing_in_the_home_of_another_user() {
        let home = tempfile::tempdir().expect("a directory");
        let config = home.path().join(".config/p2pctl/config.yaml");
        assert!(!is_in_home_of_other_user(&config, false), "who is not root writes where it may");
        let ours_is_root = fs::metadata(home.path()).expect("there").uid() == 0;
        assert_eq!(is_in_home_of_other_user(&config, true), !ours_is_root);
        if ours_is_root {
            std::os::unix::fs::chown(home.path(), Some(1000), None).expect("we are root");
            assert!(is_in_home_of_other_user(&config, true));
        }
    }

    #[test]
    fn in_a_home_that_cannot_be_looked_into_are_no_contexts_of_ours() {
        let home = tempfile::tempdir().expect("a directory");
        let (folder, config) = (home.path().join("p2pctl"), home.path().join("p2pctl/config.yaml"));
        fs::create_dir(&folder).expect("made");
        fs::write(&config, "contexts: 5").expect("written");
        let give = |mode| fs::set_permissions(&folder, fs::Permissions::from_mode(mode)).expect("ours");
        give(0o000);
        // Root usually sees everything.
        let (is_readable, read) = (fs::read(&config).is_ok(), Contexts::read(config.clone()));
        give(0o700);
        assert_eq!(read.is_err(), is_readable, "{read:?}");
        Contexts::read(config).expect_err("what is ours has to be right");
    }

    #[test]
    fn the_limits_of_a_configuration_hold_for_contexts() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("config.yaml");
        let mut laughs = "a0: &a0 [x, x]\n".to_owned();
        for level in 1..30 {
            laughs += &format!("a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1);
        }
        for text in [laughs, format!("deep: {}{}", "[".repeat(100), "]".repeat(100))] {
            fs::write(&path, text).expect("ours");
            let failure = Contexts::read(path.clone()).expect_err("beyond the limits");
            assert!(failure.message.contains("too complex"), "{failure:?}");
        }
        fs::write(&path, format!("deep: {}", "[".repeat(500_000))).expect("ours");
        let failure = Contexts::read(path).expect_err("too deep");
        assert!(failure.message.contains("recursion limit exceeded"), "{failure:?}");
    }

    #[test]
    fn names_that_look_like_other_values_are_read_as_they_were_written() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("config.yaml");
        for name in ["no", "y", "null", "123", "1_000", "0X1F", "010", "1e3", "2027-01-07"] {
            let mut contexts = Contexts { path: path.clone(), ..Contexts::default() };
            contexts.add(context(name));
            fs::write(&path, serde_yaml::to_string(&contexts).expect("YAML")).expect("ours");
            assert_eq!(Contexts::read(path.clone()).expect(name), contexts);
        }
    }

    #[test]
    fn what_is_written_is_read_and_what_is_unknown_is_kept() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("deep/er/config.yaml");
        let mut contexts = Contexts::read(path.clone()).expect("nothing yet");
        contexts.add(context("shop"));
        contexts.save().expect("written");
        let text = fs::read_to_string(&path).expect("there");
        fs::write(
            &path,
            text.replace("contexts:", "later: 1\ncontexts:").replace("- name", "- new: x\n  name"),
        )
        .expect("ours");
        let mut again = Contexts::read(path.clone()).expect("readable");
        assert_eq!(again.find("shop").expect("there").ca, Some("/shop.pem".into()));
        again.add(context("dev"));
        again.save().expect("written");
        let text = fs::read_to_string(&path).expect("there");
        assert!(text.contains("later: 1") && text.contains("new: x"), "{text}");
        fs::write(&path, "contexts: 5").expect("ours");
        let failure = Contexts::read(path).expect_err("broken");
        assert!(failure.message.contains("holds no contexts"), "{failure:?}");
    }
}
