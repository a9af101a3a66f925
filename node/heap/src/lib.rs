//! The project's only `unsafe` code: how the daemon allocates memory, how a node returns free memory to the kernel, and a few
//! calls of Linux.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! | file | contents |
//! |---|---|
//! | `lib` | two functions of glibc, which neither `nix` nor `rustix` wraps; `node/src/app/trim.rs` decides when to trim |
//! | `linux` | the SYN and the state of a connection, a socket's namespace, whether a file has a writer, and a child's end with its parent |
//! | `split` | the daemon's global allocator |

mod linux;
mod split;

pub use linux::{
    has_writer, kill_with_this_thread, network_namespace_of, set_save_syn, take_saved_syn, tcp_info,
};
pub use split::SplitAllocator;

use std::sync::OnceLock;

/// Returns the free pages of a second allocator to the kernel.
static SECOND_ALLOCATOR_TRIM: OnceLock<fn()> = OnceLock::new();

/// Makes [`trim`] and [`trim_this_thread`] call `trim_second_allocator`. The daemon passes mimalloc's function this way, so that
/// a program that embeds a node needs no mimalloc.
pub fn also_trim_with(trim_second_allocator: fn()) {
    SECOND_ALLOCATOR_TRIM.get_or_init(|| trim_second_allocator);
}

/// Makes glibc return blocks of 1 MiB or more to the kernel when they are freed. Does nothing without glibc.
///
/// glibc has two thresholds: the size from which a block gets a mapping of its own, and the free space at which the end of an
/// arena is released. By default, it raises both with the largest block that it has seen. Freed blocks of that size then stay at
/// the end of each thread's arena, which `trim` does not release.
pub fn pin_thresholds() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        use std::ffi::c_int;
        const M_TRIM_THRESHOLD: c_int = -1;
        const M_MMAP_THRESHOLD: c_int = -3;
        const MIB: c_int = 1 << 20;
        // SAFETY: this is the signature in mallopt(3). The function locks the allocator, and checks its arguments.
        unsafe extern "C" {
            safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        }
        // Setting only one threshold would freeze the other at 128 KiB.
        mallopt(M_TRIM_THRESHOLD, MIB);
        mallopt(M_MMAP_THRESHOLD, MIB);
    }
}

/// Returns the free pages of all threads' arenas to the kernel. Blocks, and locks one arena at a time.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: this is the signature in malloc_trim(3). The function is thread-safe, and has no preconditions.
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
    trim_this_thread();
}

/// Returns the free pages that the second allocator keeps for the calling thread, which no other thread can release.
pub fn trim_this_thread() {
    if let Some(trim_second_allocator) = SECOND_ALLOCATOR_TRIM.get() {
        trim_second_allocator();
    }
}
