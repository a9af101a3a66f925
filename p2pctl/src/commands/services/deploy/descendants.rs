//! The processes that a command has started. The command has no process group of its own, so that it can prompt at the
//! terminal, and a kill of the job reaches it.
//!
//! So to stop a command, p2pctl must find and signal each of its descendants. The tree remembers them, because a process whose
//! parent has ended can no longer be traced to the command.

use rustix::process::{Pid, Signal, kill_process};
use sysinfo::{ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};

/// Identifies a process. The start time distinguishes it from a later process with the same id.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ProcessKey {
    id: sysinfo::Pid,
    start_time: u64,
}

/// A process and its descendants.
pub(super) struct ProcessTree {
    members: Vec<ProcessKey>,
}

impl ProcessTree {
    pub(super) fn of(id: u32) -> Self {
        let mut tree = Self { members: Vec::new() };
        let Some(system) = all_processes() else { return tree };
        let id = sysinfo::Pid::from_u32(id);
        if let Some(process) = system.process(id) {
            tree.members.push(ProcessKey { id, start_time: process.start_time() });
        }
        tree.update(&system);
        tree
    }

    /// Sends `signal` to the members that still run, and to the processes that they have started meanwhile.
    pub(super) fn signal(&mut self, signal: Signal) {
        self.refresh();
        for member in &self.members {
            if let Some(pid) = i32::try_from(member.id.as_u32()).ok().and_then(Pid::from_raw) {
                // An error means that the process has ended, or belongs to another user, as under sudo.
                kill_process(pid, signal).ok();
            }
        }
    }

    /// Forgets the members that have ended, and adds new descendants. Returns whether any member is left.
    pub(super) fn refresh(&mut self) -> bool {
        if let Some(system) = all_processes() {
            self.update(&system);
        }
        !self.members.is_empty()
    }

    fn update(&mut self, system: &System) {
        self.members.retain(|member| {
            let Some(process) = system.process(member.id) else { return false };
            process.start_time() == member.start_time && process.status() != ProcessStatus::Zombie
        });
        // A breadth-first search: children are appended to the list, and so are searched in turn.
        let mut next = 0;
        while let Some(&parent) = self.members.get(next) {
            for (id, process) in system.processes() {
                let key = ProcessKey { id: *id, start_time: process.start_time() };
                if process.parent() == Some(parent.id) && !self.members.contains(&key) {
                    self.members.push(key);
                }
            }
            next += 1;
        }
    }
}

/// `None` on a system whose processes cannot be listed.
fn all_processes() -> Option<System> {
    let mut system = System::new().ok()?;
    let remove_dead = true;
    let details = ProcessRefreshKind::nothing().without_tasks();
    system.refresh_processes_specifics(ProcessesToUpdate::All, remove_dead, details);
    Some(system)
}
