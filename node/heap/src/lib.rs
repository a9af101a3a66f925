//! The project's only `unsafe` code: one declaration of a function of glibc, which neither `nix` nor `rustix` wraps.
//! `node/src/app/trim.rs` decides when to call it.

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
