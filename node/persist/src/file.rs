//! State files: versioned JSON.

use super::{PersistError, StateDirectory, disk};
use p2p_types::unix::since_epoch;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};
use std::{
    fs::{self, File},
    io::{self, Read},
    marker::PhantomData,
    path::{Path, PathBuf},
    time::SystemTime,
};

/// The maximum size of a state file, in bytes. Larger states are refused when saving, and larger files are treated as damaged
/// when loading.
pub const MAX_FILE_LEN: u64 = 64 * 1024 * 1024;

/// The field with the format version.
const VERSION_FIELD: &str = "version";
/// The version that this release writes. It only increases when a field changes its meaning.
const VERSION: u64 = 1;

/// The result of loading a state file.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "lost state must be handled"]
pub enum Loaded<T> {
    /// No file: the first start, or state that was never saved.
    Missing,
    /// The state.
    Ok(T),
    /// The file is invalid. It was moved aside, with a log message; the state starts empty.
    Corrupt {
        /// The new path of the damaged file.
        moved_to: PathBuf,
    },
}

impl<T> Loaded<T> {
    /// The state, if it was loaded.
    pub fn ok(self) -> Option<T> {
        match self {
            Self::Ok(state) => Some(state),
            Self::Missing | Self::Corrupt { .. } => None,
        }
    }
}

/// A file `{"version": 1, ...}` that stores a `T`, which must serialize as an object.
///
/// Top-level fields that `T` does not know are preserved when saving, so that the state of a newer release survives an
/// older release. Unknown fields further down have to be preserved by `T` itself, with a flattened map.
#[derive(Debug)]
pub struct StateFile<T> {
    directory: StateDirectory,
    name: PathBuf,
    unknown: Map<String, Value>,
    state: PhantomData<fn(T) -> T>,
}

impl<T: Serialize + DeserializeOwned> StateFile<T> {
    /// Opens and reads the file `name` in `directory`.
    ///
    /// # Errors
    ///
    /// [`PersistError::Read`] if the file exists but the system does not let us read it, in which case it may be
    /// intact; [`PersistError::MoveAside`] if it is damaged and cannot be moved aside.
    pub fn load(
        directory: &StateDirectory,
        name: impl AsRef<Path>,
    ) -> Result<(Self, Loaded<T>), PersistError> {
        let name = name.as_ref().to_owned();
        let mut file = Self { directory: directory.clone(), name, unknown: Map::new(), state: PhantomData };
        let path = file.path();
        let contents =
            read_bounded(&path).map_err(|source| PersistError::Read { path: path.clone(), source })?;
        let decoded = match contents {
            Contents::Missing => return Ok((file, Loaded::Missing)),
            Contents::Bytes(bytes) => decode::<T>(&bytes),
            Contents::Invalid(reason) => Err(reason.to_owned()),
        };
        let loaded = match decoded {
            Ok((state, unknown)) => {
                file.unknown = unknown;
                Loaded::Ok(state)
            }
            Err(reason) => Loaded::Corrupt { moved_to: file.move_aside(&reason)? },
        };
        Ok((file, loaded))
    }

    /// Replaces the contents of the file; durable when this returns.
    ///
    /// # Errors
    ///
    /// [`PersistError::Write`] if writing fails, [`PersistError::TooLarge`] above [`MAX_FILE_LEN`],
    /// [`PersistError::Encode`] if `state` is not an object.
    pub fn save(&self, state: &T) -> Result<(), PersistError> {
        let encode = |reason: String| PersistError::Encode { path: self.path(), reason };
        let known = to_object(state).map_err(encode)?;
        let mut fields = self.unknown.clone();
        fields.extend(known);
        let document = Document { version: VERSION, fields };
        let mut bytes = serde_json::to_vec_pretty(&document).map_err(|error| encode(error.to_string()))?;
        bytes.push(b'\n');
        let len = bytes.len() as u64;
        if len > MAX_FILE_LEN {
            return Err(PersistError::TooLarge { path: self.path(), len, limit: MAX_FILE_LEN });
        }
        self.directory.replace(&self.name, &bytes)
    }

    /// The path of the file.
    pub(crate) fn path(&self) -> PathBuf {
        self.directory.path().join(&self.name)
    }

    fn move_aside(&self, reason: &str) -> Result<PathBuf, PersistError> {
        move_aside(&self.directory, &self.name, reason)
    }
}

/// Renames the damaged file `name` in `directory` to `<name>.corrupt-<time>`, and logs it.
pub(super) fn move_aside(
    directory: &StateDirectory,
    name: &Path,
    reason: &str,
) -> Result<PathBuf, PersistError> {
    let path = directory.path().join(name);
    let seconds = since_epoch(SystemTime::now()).as_secs();
    let mut moved_to = path.clone();
    for attempt in 0_u64.. {
        let mut aside = name.as_os_str().to_owned();
        aside.push(format!(".corrupt-{}", seconds.saturating_add(attempt)));
        moved_to = directory.path().join(aside);
        // Renaming would silently replace a file that was set aside within the same second.
        if fs::symlink_metadata(&moved_to).is_err() {
            break;
        }
    }
    disk::rename(&path, &moved_to)
        .and_then(|()| directory.sync())
        .map_err(|source| PersistError::MoveAside { path: path.clone(), source })?;
    p2p_types::error!(
        file = %path.display(),
        moved_to = %moved_to.display(),
        reason,
        "a damaged state file was moved aside; its state is lost",
    );
    Ok(moved_to)
}

/// The file's structure, with the version first for human readers.
#[derive(Serialize)]
struct Document {
    version: u64,
    #[serde(flatten)]
    fields: Map<String, Value>,
}

enum Contents {
    Missing,
    Bytes(Vec<u8>),
    /// The path cannot be a state file, for this reason.
    Invalid(&'static str),
}

fn read_bounded(path: &Path) -> io::Result<Contents> {
    const TOO_LARGE: Contents = Contents::Invalid("it is larger than any state file");
    // The file is inspected without following links, and before it is opened: opening a pipe would wait for a writer.
    let metadata = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Contents::Missing),
        metadata => metadata?,
    };
    if !metadata.is_file() {
        return Ok(Contents::Invalid("it is not a regular file"));
    }
    if metadata.len() > MAX_FILE_LEN {
        return Ok(TOO_LARGE);
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_LEN + 1).read_to_end(&mut bytes)?;
    Ok(if bytes.len() as u64 > MAX_FILE_LEN { TOO_LARGE } else { Contents::Bytes(bytes) })
}

/// Returns the state, and the fields that `T` does not know. The known fields are found by serializing the state again.
fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<(T, Map<String, Value>), String> {
    let mut object: Map<String, Value> =
        serde_json::from_slice(bytes).map_err(|error| format!("it is not a JSON object: {error}"))?;
    // A newer version is accepted as long as the known fields still parse.
    let Some(version) = object.remove(VERSION_FIELD) else { return Err("it has no version".to_owned()) };
    if version.as_u64().is_none_or(|version| version == 0) {
        return Err("its version is not a positive whole number".to_owned());
    }
    let state: T = serde_json::from_value(Value::Object(object.clone()))
        .map_err(|error| format!("its fields do not fit: {error}"))?;
    for field in to_object(&state)?.keys() {
        object.remove(field);
    }
    Ok((state, object))
}

fn to_object<T: Serialize>(state: &T) -> Result<Map<String, Value>, String> {
    match serde_json::to_value(state) {
        Ok(Value::Object(object)) if object.contains_key(VERSION_FIELD) => {
            Err(format!("it has a field {VERSION_FIELD:?} of its own"))
        }
        Ok(Value::Object(object)) => Ok(object),
        Ok(Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_)) => {
            Err("it is not an object".to_owned())
        }
        Err(error) => Err(error.to_string()),
    }
}
