//! Who has opened a connection, as the kernel wrote it into the SYN.
//!
//! The kernel forgets the user of a socket that is closed, a later socket may reuse its port, and Docker hides the address of a
//! container. So an nftables table writes a *mark* into each SYN on loopback or to a virtual IP: the client's uid, or the
//! interface on which a forwarded SYN has arrived. The mark is in the acknowledgment number and the urgent pointer, which a SYN
//! does not use. The kernel keeps the SYN for the accepted socket (`TCP_SAVE_SYN`).
//!
//! A container can send any bytes. So the table also sets the TTL to 255, which no forwarded packet has otherwise.

use super::INTERFACE;
use p2p_types::host_name::VIRTUAL_RANGE;
use std::fmt::Write as _;

/// The family and name of the table.
pub const TABLE: &str = "inet p2p_host";
/// The urgent pointer of a SYN whose acknowledgment number is a uid.
const USER_MARK: u16 = 0x7032;
/// The urgent pointer of a SYN whose acknowledgment number is the index of an interface.
const INTERFACE_MARK: u16 = 0x7033;
const MARKED_TTL: u8 = 255;

/// Offsets in the header of TCP.
const ACKNOWLEDGMENT: usize = 8;
const FLAGS: usize = 13;
const URGENT_POINTER: usize = 18;
const OPTIONS: usize = 20;
const URG_AND_ACK: u8 = 0x30;
/// The kinds of TCP options: their end, padding, and the signature of TCP-MD5, which covers the fields of the mark.
const END_OF_OPTIONS: u8 = 0;
const NO_OPERATION: u8 = 1;
const MD5_SIGNATURE: u8 = 19;
/// The offset of the TTL in the header of IPv4.
const TTL: usize = 8;
/// The offset of the next header's number in the header of IPv6, and the number of TCP.
const NEXT_HEADER: usize = 6;
const TCP: u8 = 6;
const IPV6_HEADER: usize = 40;

/// What the table has written into a SYN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// A program of this user has sent it.
    User(u32),
    /// This host has forwarded it from the interface with this index.
    Interface(u32),
}

/// The script for `nft` that removes the table, whether or not it exists.
pub fn removal() -> String {
    format!("add table {TABLE}\ndelete table {TABLE}\n")
}

/// The script for `nft` that replaces the table in one transaction.
pub fn ruleset() -> String {
    // nftables cannot assign a uid or an index to a field of a header, so each bit has a rule.
    let mut user_bits = String::new();
    for bit in (0..u32::BITS).map(|index| 1_u32 << index) {
        // nft would look a plain number up as the name of a user first.
        let rule = format!(r#"meta skuid & "+{bit}" != "+0" tcp ackseq set tcp ackseq | {bit}"#);
        writeln!(user_bits, "{rule}").expect("a string");
    }
    // No index has this bit. Without it, `nft list` would print a mask as the name of an interface, and a saved ruleset would
    // not load at boot.
    const NO_INDEX: u32 = 1 << 30;
    let mut interface_bits = String::new();
    for bit in (0..NO_INDEX.ilog2()).map(|index| 1_u32 << index) {
        let rule = format!("meta iif & {} != 0 tcp ackseq set tcp ackseq | {bit}", NO_INDEX | bit);
        writeln!(interface_bits, "{rule}").expect("a string");
    }
    let removal = removal();
    let is_syn = "tcp flags & (syn | ack) == syn";
    // The TTL comes last in its rule, so that a fragment which lacks a field of the mark does not get it.
    format!(
        r#"{removal}table {TABLE} {{
            chain stamp {{
                tcp option {MD5_SIGNATURE} exists return
                meta skuid >= "+0" tcp ackseq set 0 tcp urgptr set {USER_MARK} ip ttl set {MARKED_TTL}
                {user_bits}
            }}
            chain stamp_link {{
                tcp ackseq set 0 tcp urgptr set {INTERFACE_MARK} ip ttl set {MARKED_TTL}
                {interface_bits}
            }}
            # A container could otherwise route through a container of another project, and pose as that project.
            chain prerouting {{
                type filter hook prerouting priority -150
                ip daddr {VIRTUAL_RANGE} fib saddr . iif oif missing drop
            }}
            chain output {{
                type filter hook output priority 0
                oifname {{ "lo", "{INTERFACE}" }} {is_syn} jump stamp
            }}
            # The drops keep other hosts out, and keep replies on this host when a bridge vanishes.
            chain forward {{
                type filter hook forward priority 0
                oifname "{INTERFACE}" {is_syn} jump stamp_link
                meta iifkind "bridge" accept
                meta oifkind "bridge" accept
                iifname "{INTERFACE}" drop
                oifname "{INTERFACE}" drop
            }}
        }}
        "#
    )
}

/// The uid in `syn`, the headers of IP and TCP of a client that is known to be on this host. `None` if the packet has no mark.
pub fn user_of(syn: &[u8]) -> Option<u32> {
    match read_mark(syn)? {
        Mark::User(uid) => Some(uid),
        Mark::Interface(_) => None,
    }
}

/// The mark in a `syn` that any machine may have sent. `None` unless this host's table has written it.
pub fn proven_mark(syn: &[u8]) -> Option<Mark> {
    if *syn.first()? >> 4 != 4 || *syn.get(TTL)? != MARKED_TTL {
        return None;
    }
    read_mark(syn)
}

fn read_mark(syn: &[u8]) -> Option<Mark> {
    let first = *syn.first()?;
    // The upper half of the first byte is the IP version. In IPv4, the lower half is the header's length in units of 4 bytes.
    let ip_header = match first >> 4 {
        4 => usize::from(first & 0x0f) * 4,
        // A client could choose the content of an extension header.
        6 if *syn.get(NEXT_HEADER)? == TCP => IPV6_HEADER,
        _ => return None,
    };
    let tcp = syn.get(ip_header..)?;
    // The table leaves a signed SYN as it is.
    if has_signature(tcp.get(OPTIONS..)?) {
        return None;
    }
    // With urgent data in its SYN, any client could set the urgent pointer.
    if tcp[FLAGS] & URG_AND_ACK != 0 {
        return None;
    }
    let value = u32::from_be_bytes(*tcp[ACKNOWLEDGMENT..].first_chunk()?);
    match u16::from_be_bytes(*tcp[URGENT_POINTER..].first_chunk()?) {
        USER_MARK => Some(Mark::User(value)),
        INTERFACE_MARK => Some(Mark::Interface(value)),
        _ => None,
    }
}

/// Whether the TCP `options` include the signature of TCP-MD5.
fn has_signature(mut options: &[u8]) -> bool {
    loop {
        let length = match options {
            [MD5_SIGNATURE, ..] => return true,
            [] | [END_OF_OPTIONS, ..] => return false,
            [NO_OPERATION, ..] | [_] => 1,
            // The length includes the kind and itself.
            [_, length, ..] => usize::from(*length).max(2),
        };
        options = options.get(length..).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYN: u8 = 0x02;

    fn syn(ip_header: &[u8], flags: u8, urgent_pointer: u16) -> Vec<u8> {
        let acknowledgment = 1001_u32.to_be_bytes();
        [ip_header, &[0; 8], &acknowledgment, &[0x50, flags], &[0; 4], &urgent_pointer.to_be_bytes()].concat()
    }

    fn ipv6(next_header: u8) -> Vec<u8> {
        [&[0x60, 0, 0, 0, 0, 0, next_header][..], &[0; 33]].concat()
    }

    #[test]
    fn a_marked_syn_names_its_user() {
        for ip_header in [[0x45; 20].to_vec(), [0x46; 24].to_vec(), ipv6(TCP)] {
            assert_eq!(user_of(&syn(&ip_header, SYN, USER_MARK)), Some(1001));
        }
    }

    #[test]
    fn only_the_highest_ttl_proves_a_mark() {
        let with_ttl = |ttl| [[0x45; TTL].as_slice(), &[ttl], &[0; 11]].concat();
        assert_eq!(proven_mark(&syn(&with_ttl(255), SYN, USER_MARK)), Some(Mark::User(1001)));
        assert_eq!(proven_mark(&syn(&with_ttl(255), SYN, INTERFACE_MARK)), Some(Mark::Interface(1001)));
        assert_eq!(proven_mark(&syn(&with_ttl(254), SYN, USER_MARK)), None);
        assert_eq!(user_of(&syn(&with_ttl(255), SYN, INTERFACE_MARK)), None);
    }

    #[test]
    fn a_signed_syn_has_no_mark() {
        let with_options = |options: &[u8]| user_of(&[&syn(&[0x45; 20], SYN, USER_MARK), options].concat());
        let segment_size = [2, 4, MD5_SIGNATURE, MD5_SIGNATURE];
        assert_eq!(with_options(&segment_size), Some(1001));
        assert_eq!(
            with_options(&[&segment_size[..], &[NO_OPERATION, MD5_SIGNATURE, 18], &[0; 16]].concat()),
            None
        );
    }

    #[test]
    fn nothing_that_a_client_can_send_names_a_user() {
        assert_eq!(user_of(&syn(&[0x45; 20], SYN, 0)), None);
        assert_eq!(user_of(&syn(&[0x45; 20], SYN | 0x20, USER_MARK)), None);
        assert_eq!(user_of(&syn(&ipv6(60), SYN, USER_MARK)), None);
        let whole = syn(&[0x45; 20], SYN, USER_MARK);
        assert!((0..whole.len()).all(|length| user_of(&whole[..length]).is_none()));
    }
}
