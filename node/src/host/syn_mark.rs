//! The Unix user of a client that has already closed its socket, which the kernel then no longer reports.
//!
//! An nftables table writes the uid into each SYN on loopback, whose acknowledgment number and urgent pointer are unused. The
//! kernel keeps the SYN for the accepted socket (`TCP_SAVE_SYN`). Without the table there is no mark, and nobody is identified.

/// The family and name of the table.
pub const TABLE: &str = "inet p2p_host";
/// The urgent pointer of a SYN whose acknowledgment number is a uid.
const MARK: u16 = 0x7032;

/// Offsets in the header of TCP.
const ACKNOWLEDGMENT: usize = 8;
const FLAGS: usize = 13;
const URGENT_POINTER: usize = 18;
const URG_AND_ACK: u8 = 0x30;
/// The offset of the next header's number in the header of IPv6, and the number of TCP.
const NEXT_HEADER: usize = 6;
const TCP: u8 = 6;
const IPV6_HEADER: usize = 40;

/// The script for `nft` that removes the table, whether or not it exists.
pub fn removal() -> String {
    format!("add table {TABLE}\ndelete table {TABLE}\n")
}

/// The script for `nft` that replaces the table in one transaction.
pub fn ruleset() -> String {
    let mut mark = format!("meta skuid >= 0 tcp ackseq set 0 tcp urgptr set {MARK}\n");
    // nftables cannot assign a uid to a field of a header, so each bit has a rule.
    for bit in (0..u32::BITS).map(|index| 1_u32 << index) {
        mark.push_str(&format!("meta skuid & {bit} != 0 tcp ackseq set tcp ackseq | {bit}\n"));
    }
    let output =
        "type filter hook output priority 0; oifname \"lo\" tcp flags & (syn | ack) == syn jump stamp";
    format!("{}table {TABLE} {{\nchain stamp {{\n{mark}}}\nchain output {{ {output}; }}\n}}\n", removal())
}

/// The uid in `syn`, the headers of IP and TCP. Returns `None` unless the table has marked the packet.
pub fn user_of(syn: &[u8]) -> Option<u32> {
    let first = *syn.first()?;
    // The upper half of the first byte is the IP version. In IPv4, the lower half is the header's length in units of 4 bytes.
    let ip_header = match first >> 4 {
        4 => usize::from(first & 0x0f) * 4,
        // A client could choose the content of an extension header.
        6 if *syn.get(NEXT_HEADER)? == TCP => IPV6_HEADER,
        _ => return None,
    };
    let tcp = syn.get(ip_header..)?;
    let urgent_pointer = u16::from_be_bytes(*tcp.get(URGENT_POINTER..)?.first_chunk()?);
    // With urgent data in its SYN, any client could set that pointer.
    if urgent_pointer != MARK || tcp[FLAGS] & URG_AND_ACK != 0 {
        return None;
    }
    Some(u32::from_be_bytes(*tcp[ACKNOWLEDGMENT..].first_chunk()?))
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
            assert_eq!(user_of(&syn(&ip_header, SYN, MARK)), Some(1001));
        }
    }

    #[test]
    fn nothing_that_a_client_can_send_names_a_user() {
        assert_eq!(user_of(&syn(&[0x45; 20], SYN, 0)), None);
        assert_eq!(user_of(&syn(&[0x45; 20], SYN | 0x20, MARK)), None);
        assert_eq!(user_of(&syn(&ipv6(60), SYN, MARK)), None);
        let whole = syn(&[0x45; 20], SYN, MARK);
        assert!((0..whole.len()).all(|length| user_of(&whole[..length]).is_none()));
    }
}
