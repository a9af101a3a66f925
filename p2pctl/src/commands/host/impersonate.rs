//! Lets root see files as the node's user does.
//!
//! p2pctl often runs as root, who can open any file. A check as root would pass a configuration whose files the node cannot read.

use super::rights::USER;
use nix::unistd::{Gid, Uid, User, getegid, geteuid, getgrouplist, getgroups, setegid, seteuid, setgroups};
use std::ffi::CString;

/// Runs `work` with the rights of the node's user. `None` if p2pctl does not run as root, or cannot take on that user.
pub(super) fn as_node<T>(work: impl FnOnce() -> T) -> Option<T> {
    if !geteuid().is_root() {
        return None;
    }
    let user = User::from_name(USER).ok()??;
    let groups = getgrouplist(&CString::new(USER).ok()?, user.gid).ok()?;
    let _restore_root = RestoreRoot { group: getegid(), groups: getgroups().ok()? };
    setgroups(&groups).and_then(|()| setegid(user.gid)).and_then(|()| seteuid(user.uid)).ok()?;
    Some(work())
}

/// Takes root's rights back when it is dropped.
struct RestoreRoot {
    group: Gid,
    groups: Vec<Gid>,
}

impl Drop for RestoreRoot {
    fn drop(&mut self) {
        // Fails only if giving up root's rights has failed, too.
        seteuid(Uid::from_raw(0)).and(setegid(self.group)).and(setgroups(&self.groups)).ok();
    }
}
