//! Call threads. Each has a runtime of its own, so a call stays on the thread of its connection and wakes no other.

use p2p_transport::{
    count::{CountGuard, GuardCount},
    shutdown::{Phase, ShutdownWatch},
};
use std::{io, thread, time::Duration};
use tokio::{
    runtime::{Builder, Handle, Runtime, RuntimeMetrics},
    sync::oneshot,
};

/// More threads by default would only mean more connections to each peer and upstream.
const DEFAULT_MAX: usize = 8;
/// Idle blocking threads take turns, so with tokio's ten seconds, occasional work keeps them all alive. Each thread retains the
/// memory that it has used.
const BLOCKING_KEEP_ALIVE: Duration = Duration::from_millis(500);

/// Builds a runtime of the node, for calls or for the rest.
pub(crate) fn build_runtime(mut builder: Builder) -> io::Result<Runtime> {
    builder.enable_all().thread_keep_alive(BLOCKING_KEEP_ALIVE).build()
}

/// One call thread.
#[derive(Debug)]
struct CallThread {
    runtime: Handle,
    /// Counts the thread's open connections.
    connections: GuardCount,
}

/// The call threads of a node. Without any, calls run on the main runtime.
#[derive(Debug, Default)]
pub(crate) struct CallThreads {
    threads: Vec<CallThread>,
    /// The runtime that started the threads. `None` if there are no threads.
    main: Option<Handle>,
}

impl CallThreads {
    pub(crate) fn default_count() -> usize {
        thread::available_parallelism().map_or(1, |cores| cores.get().min(DEFAULT_MAX))
    }

    /// Starts `count` threads, which end when the node has stopped.
    pub(crate) async fn start(count: usize, shutdown: &ShutdownWatch) -> io::Result<Self> {
        let mut threads = Vec::new();
        for number in 0..count {
            let (started, handle) = oneshot::channel();
            let mut shutdown = shutdown.clone();
            thread::Builder::new().name(format!("calls-{number}")).spawn(move || {
                let runtime = match build_runtime(Builder::new_current_thread()) {
                    Ok(runtime) => runtime,
                    Err(error) => return drop(started.send(Err(error))),
                };
                if started.send(Ok(runtime.handle().clone())).is_ok() {
                    runtime.block_on(shutdown.reached(Phase::Stopped));
                }
            })?;
            let runtime = handle.await.map_err(io::Error::other)??;
            threads.push(CallThread { runtime, connections: GuardCount::default() });
        }
        Ok(Self { main: (count > 0).then(Handle::current), threads })
    }

    /// The runtime for a new connection: the thread with the fewest connections, preferably the current thread. The connection is
    /// counted there until the guard is dropped.
    pub(in crate::server) fn assign(&self) -> (Handle, Option<CountGuard>) {
        let here = Handle::current().id();
        let least_loaded = self.threads.iter().min_by_key(|thread| {
            let is_other_thread = thread.runtime.id() != here;
            (thread.connections.get(), is_other_thread)
        });
        match least_loaded {
            Some(thread) => (thread.runtime.clone(), Some(thread.connections.guard())),
            None => (Handle::current(), None),
        }
    }

    /// The main runtime, if it is free of calls. Gossip connections move there, so that calls cannot delay them.
    pub(crate) fn main(&self) -> Option<&Handle> {
        self.main.as_ref()
    }

    /// The threads' runtimes.
    pub(in crate::server) fn handles(&self) -> Vec<Handle> {
        self.threads.iter().map(|thread| thread.runtime.clone()).collect()
    }

    /// The metrics of the threads' runtimes and of the current runtime.
    pub(crate) fn runtimes(&self) -> Vec<RuntimeMetrics> {
        self.threads
            .iter()
            .map(|thread| thread.runtime.metrics())
            .chain([Handle::current().metrics()])
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occasional_work_keeps_no_blocking_thread_alive() {
        let runtime = build_runtime(Builder::new_current_thread()).unwrap();
        let work = || runtime.block_on(runtime.spawn_blocking(|| thread::current().id())).unwrap();
        let first = work();
        let is_replaced = (0..30).any(|_| {
            thread::sleep(Duration::from_secs(1));
            work() != first
        });
        assert!(is_replaced);
    }
}
