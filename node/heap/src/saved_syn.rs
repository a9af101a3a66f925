//! Linux's `TCP_SAVE_SYN` and `TCP_SAVED_SYN`, which neither `nix`, `rustix` nor `socket2` wraps.

use std::{
    ffi::{c_int, c_void},
    io,
    os::fd::{AsFd, AsRawFd as _},
};

const IPPROTO_TCP: c_int = 6;
const TCP_SAVE_SYN: c_int = 27;
const TCP_SAVED_SYN: c_int = 28;
/// The headers of IP and TCP have at most 60 bytes each, unless IPv6 has extension headers.
const HEADERS_MAX: u32 = 120;

// SAFETY: these are the signatures in getsockopt(2), where `socklen_t` has 32 bits.
unsafe extern "C" {
    fn setsockopt(socket: c_int, level: c_int, name: c_int, value: *const c_void, length: u32) -> c_int;
    fn getsockopt(socket: c_int, level: c_int, name: c_int, value: *mut c_void, length: *mut u32) -> c_int;
}

/// Sets whether the kernel keeps the SYN of each connection to `listener`, for [`take_saved_syn`].
///
/// # Errors
///
/// The system lacks the option.
pub fn set_save_syn(listener: impl AsFd, saves: bool) -> io::Result<()> {
    if !cfg!(target_os = "linux") {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let value = c_int::from(saves);
    let socket = listener.as_fd().as_raw_fd();
    // SAFETY: the socket is open, and the kernel reads only the bytes of `value`.
    let result =
        unsafe { setsockopt(socket, IPPROTO_TCP, TCP_SAVE_SYN, (&raw const value).cast(), c_int::BITS / 8) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The headers of the SYN that has opened the accepted `connection`. Returns `None` if the kernel has not saved the SYN, as under
/// SYN cookies, and for a second call.
pub fn take_saved_syn(connection: impl AsFd) -> Option<Vec<u8>> {
    if !cfg!(target_os = "linux") {
        return None;
    }
    let mut headers = [0_u8; HEADERS_MAX as usize];
    let mut length = HEADERS_MAX;
    let socket = connection.as_fd().as_raw_fd();
    // SAFETY: the socket is open, and the kernel writes at most `length` bytes, which `headers` has.
    let result = unsafe {
        getsockopt(socket, IPPROTO_TCP, TCP_SAVED_SYN, headers.as_mut_ptr().cast(), &raw mut length)
    };
    if result != 0 || length == 0 {
        return None;
    }
    Some(headers.get(..length as usize)?.to_vec())
}
