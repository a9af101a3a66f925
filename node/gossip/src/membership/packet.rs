//! A failure detection packet, decoded completely before any of it takes effect.

use super::{LifeId, MAX_PACKET, PacketError};
use bytes::{Buf, BufMut, Bytes};
use foca::{Codec, Header, Member, Message, PostcardCodec};

/// Why a packet could not be decoded or encoded.
pub(super) type CodecError = <PostcardCodec as Codec<LifeId>>::Error;

/// The header and the piggybacked members of a packet.
pub(super) struct Packet {
    pub(super) header: Header<LifeId>,
    pub(super) members: Vec<Member<LifeId>>,
}

impl Packet {
    /// A packet that foca has not made.
    pub(super) fn new(
        own: &LifeId,
        to: &LifeId,
        message: Message<LifeId>,
        members: Vec<Member<LifeId>>,
    ) -> Self {
        // The lowest incarnation, which overrides nothing that others know of this node.
        let header = Header { src: own.clone(), src_incarnation: 0, dst: to.clone(), message };
        Self { header, members }
    }

    /// Decodes only the header of a packet.
    pub(super) fn header_of(bytes: &[u8]) -> Result<Header<LifeId>, CodecError> {
        PostcardCodec.decode_header(bytes)
    }

    /// Decodes a whole packet. foca would apply the members before it notices trailing bytes and refuses the packet; this way, a
    /// malformed packet changes nothing.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, PacketError> {
        Self::read_up_to(bytes, MAX_PACKET)
    }

    /// Like [`Self::read`], with another size limit than [`MAX_PACKET`].
    pub(super) fn read_up_to(mut bytes: &[u8], limit: usize) -> Result<Self, PacketError> {
        if bytes.len() > limit {
            return Err(PacketError::Refused(format!("{} bytes, at most {limit}", bytes.len())));
        }
        let header = PostcardCodec.decode_header(&mut bytes)?;
        // A packet that ends after its header has no members.
        let count = if bytes.len() < 2 { 0 } else { bytes.get_u16() };
        let members =
            (0..count).map(|_| PostcardCodec.decode_member(&mut bytes)).collect::<Result<_, _>>()?;
        if bytes.is_empty() {
            Ok(Self { header, members })
        } else {
            Err(PacketError::Refused(format!("{} trailing bytes", bytes.len())))
        }
    }

    /// Encodes the packet without the members that `keep` rejects. If all members stay, copies `bytes`, the original encoding.
    pub(super) fn retain(
        mut self,
        bytes: &[u8],
        keep: impl FnMut(&Member<LifeId>) -> bool,
    ) -> Result<Bytes, PacketError> {
        let before = self.members.len();
        self.members.retain(keep);
        if self.members.len() == before {
            return Ok(Bytes::copy_from_slice(bytes));
        }
        Ok(self.write()?)
    }

    pub(super) fn write(&self) -> Result<Bytes, CodecError> {
        let mut bytes = Vec::with_capacity(MAX_PACKET);
        PostcardCodec.encode_header(&self.header, &mut bytes)?;
        bytes.put_u16(u16::try_from(self.members.len()).expect("a packet holds fewer than 65536 members"));
        for member in &self.members {
            PostcardCodec.encode_member(member, &mut bytes)?;
        }
        Ok(bytes.into())
    }
}
