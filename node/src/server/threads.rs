//! Call threads. Each has a runtime of its own, so a call stays on the thread of its connection and wakes no other.

use crate::shutdown::{Phase, ShutdownWatch};
use std::{io, sync::Arc, thread};
use tokio::{
    runtime::{Builder, Handle, RuntimeMetrics},
    sync::oneshot,
};

/// More threads by default would only mean more connections to each peer and upstream.
const DEFAULT_MAX: usize = 8;

/// The call threads of a node, of which there may be none.
#[derive(Debug, Default)]
pub(crate) struct CallThreads {
    /// Each open connection holds a clone of its thread's handle.
    threads: Vec<Arc<Handle>>,
    /// The runtime that started them.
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
            let ((started, handle), mut shutdown) = (oneshot::channel(), shutdown.clone());
            thread::Builder::new().name(format!("calls-{number}")).spawn(move || {
                let runtime = match Builder::new_current_thread().enable_all().build() {
                    Ok(runtime) => runtime,
                    Err(error) => return drop(started.send(Err(error))),
                };
                if started.send(Ok(runtime.handle().clone())).is_ok() {
                    runtime.block_on(shutdown.reached(Phase::Stopped));
                }
            })?;
            threads.push(Arc::new(handle.await.map_err(io::Error::other)??));
        }
        Ok(Self { main: (count > 0).then(Handle::current), threads })
    }

    /// The runtime for a new connection: the thread with the fewest. The connection counts until this is dropped.
    pub(super) fn assign(&self) -> Arc<Handle> {
        let least = self.threads.iter().min_by_key(|thread| Arc::strong_count(thread));
        least.cloned().unwrap_or_else(|| Arc::new(Handle::current()))
    }

    /// The main runtime, if it is free of calls.
    pub(crate) fn main(&self) -> Option<&Handle> {
        self.main.as_ref()
    }

    /// The metrics of the threads' runtimes and of the current one.
    pub(crate) fn runtimes(&self) -> Vec<RuntimeMetrics> {
        self.threads.iter().map(|thread| thread.metrics()).chain([Handle::current().metrics()]).collect()
    }
}
