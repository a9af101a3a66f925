//! Lets root see files as the node's user does.

use super::rights::USER;
use nix::unistd::{Gid, Uid, User, getegid, geteuid, getgrouplist, getgroups, setegid, seteuid, setgroups};
use std::ffi::CString;

/// Runs `work` with the rights of the node's user, if this is root.
pub(super) fn as_node<T>(work: impl FnOnce() -> T) -> Option<T> {
    if !geteuid().is_root() {
        return None;
    }
    let user = User::from_name(USER).ok()??;
    let groups = getgrouplist(&CString::new(USER).ok()?, user.gid).ok()?;
    let _root = Root { group: getegid(), groups: getgroups().ok()? };
    setgroups(&groups).and_then(|()| setegid(user.gid)).and_then(|()| seteuid(user.uid)).ok()?;
    Some(work())
}

/// Takes root's rights back when it is dropped.
struct Root {
    group: Gid,
    groups: Vec<Gid>,
}

impl Drop for Root {
    fn drop(&mut self) {
        // Fails only where giving them up has failed, too.
        seteuid(Uid::from_raw(0)).and(setegid(self.group)).and(setgroups(&self.groups)).ok();
    }
}
