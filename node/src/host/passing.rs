//! Passes sockets between the node and `p2p-host` (`SCM_RIGHTS`, see unix(7)).
//!
//! Each socket travels with one space, ahead of the JSON, which ignores spaces. One message for all sockets would be limited to 253.

use super::{MESSAGE_MAX, VIRTUAL_IPS_MAX};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, OwnedFd},
};

/// A request or a response, as far as it has arrived.
#[derive(Debug, Default)]
pub struct Received {
    /// Its JSON.
    pub bytes: Vec<u8>,
    /// The sockets that came with it.
    pub sockets: Vec<OwnedFd>,
}

impl Received {
    /// Reads once from `stream`, a Unix socket. Returns whether the stream has ended.
    ///
    /// # Errors
    ///
    /// The read fails, or the message is too large.
    pub fn read_from(&mut self, stream: impl AsFd) -> io::Result<bool> {
        let mut bytes = [0; 4096];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let read = recvmsg(stream, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::empty())?;
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(sockets) = message {
                self.sockets.extend(sockets);
            }
        }
        self.bytes.extend_from_slice(&bytes[..read.bytes]);
        if read.flags.contains(ReturnFlags::CTRUNC) {
            return Err(io::Error::other(
                "a socket was lost on the way; is the limit of open files reached?",
            ));
        }
        if self.bytes.len() > MESSAGE_MAX || self.sockets.len() > VIRTUAL_IPS_MAX + 1 {
            return Err(io::Error::other(format!(
                "the message has more than {} KiB, or too many sockets",
                MESSAGE_MAX / 1024
            )));
        }
        Ok(read.bytes == 0)
    }
}

/// Sends `socket` over `stream`.
///
/// # Errors
///
/// `stream` is no Unix socket, or is closed.
pub fn send_socket(stream: impl AsFd, socket: impl AsFd) -> io::Result<()> {
    let sockets = [socket.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&sockets));
    sendmsg(stream, &[IoSlice::new(b" ")], &mut control, SendFlags::empty())?;
    Ok(())
}
