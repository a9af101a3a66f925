//! Unix users of this host, for `metrics_users`.

use super::setting::{InvalidValue, Setting, list, list_to_yaml, text};
use serde_yaml::Value;

const MAX_USERS: usize = 64;

/// A Unix user, which need not exist yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnixUser {
    /// The user with this name.
    Name(String),
    /// The user with this id.
    Id(u32),
}

impl UnixUser {
    /// Whether this is the user `uid`, whose `name` may be unknown.
    pub fn is(&self, uid: u32, name: Option<&str>) -> bool {
        match self {
            Self::Name(own) => name == Some(own),
            Self::Id(own) => *own == uid,
        }
    }
}

impl Setting for UnixUser {
    const EXPECTED: &'static str = "the name or id of a Unix user";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        if let Some(uid) = value.as_u64().and_then(|uid| uid.try_into().ok()) {
            return Ok(Self::Id(uid));
        }
        let name = text(value)?;
        if name.is_empty()
            || name.contains(|c: char| c.is_whitespace() || c.is_control() || ":,*".contains(c))
        {
            return Err(InvalidValue::because(value, "each entry is the name or id of one Unix user"));
        }
        Ok(name.parse().map_or_else(|_| Self::Name(name.to_owned()), Self::Id))
    }
    fn to_yaml(&self) -> Value {
        match self {
            Self::Name(name) => Value::from(name.as_str()),
            Self::Id(uid) => Value::from(*uid),
        }
    }
}

impl Setting for Vec<UnixUser> {
    const EXPECTED: &'static str = "a list such as [prometheus]";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        list(value, MAX_USERS)
    }
    fn to_yaml(&self) -> Value {
        list_to_yaml(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[test]
    fn a_user_is_one_name_or_id() {
        let read = |users| Config::from_yaml(&format!("node_id: a\nmetrics_users: {users}\n"), "test");
        let users = read("[prometheus, 7, '8']").unwrap().metrics_users;
        assert_eq!(users, [UnixUser::Name("prometheus".to_owned()), UnixUser::Id(7), UnixUser::Id(8)]);
        for invalid in ["['']", "['a b']", "['uid:7']", "['*']", "[-1]"] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }
}
