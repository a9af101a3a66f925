//! The project's only `unsafe` code: the declarations of two functions of glibc, which neither `nix` nor `rustix` wraps.
//! The daemon's `main` calls one, and `node/src/app/trim.rs` decides when to call the other.

/// Makes glibc return blocks of 1 MiB or more to the kernel when they are freed. Does nothing without glibc.
///
/// By default, glibc raises both thresholds to the largest block that it has seen. Such blocks then stay at the end of each
/// thread's arena, which [`trim`] leaves alone.
#[doc(hidden)]
pub fn fix_thresholds() {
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
        // Setting one would freeze the other at 128 KiB.
        mallopt(M_TRIM_THRESHOLD, MIB);
        mallopt(M_MMAP_THRESHOLD, MIB);
    }
}

/// Returns the free pages of all threads' arenas to the kernel. Blocks, and locks one arena at a time. Does nothing without
/// glibc.
#[doc(hidden)]
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: this is the signature in malloc_trim(3). The function is thread-safe, and has no preconditions.
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}
