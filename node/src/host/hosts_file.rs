//! The marked block of `/etc/hosts` that holds the names of listeners.

use p2p_types::{host_name, host_name::HostName};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr};

/// The path of the file.
pub const PATH: &str = "/etc/hosts";
/// The address of a name whose listener is not open. A connection to it fails at once, and reaches no other program.
pub const UNREACHABLE: Ipv4Addr = Ipv4Addr::BROADCAST;

const BEGIN: &str = "# BEGIN p2p-host: p2p-node rewrites this block";
const END: &str = "# END p2p-host";

/// One name of the block.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostsEntry {
    /// The name of a listener.
    pub name: HostName,
    /// The name's virtual IP, its loopback address, or [`UNREACHABLE`].
    pub address: Ipv4Addr,
}

impl HostsEntry {
    /// Whether the block may have this address. Any other address could send a client's password to another host.
    pub fn has_valid_address(&self) -> bool {
        let address = self.address.into();
        self.address == UNREACHABLE || host_name::is_virtual_ip(address) || host_name::is_in_range(address)
    }
}

/// The address in `line`, if the line has only names below `p2p.internal`. Such a line is ours wherever it stands, since tools
/// like Puppet and cloud-init reorder lines and change their white space.
fn address_of_our_line(line: &[u8]) -> Option<IpAddr> {
    let before_comment = str::from_utf8(line).ok()?.split('#').next()?;
    let mut fields = before_comment.split_ascii_whitespace();
    let address = fields.next()?.parse().ok()?;
    let mut names = fields.peekable();
    names.peek()?;
    if names.all(|name| name.parse::<HostName>().is_ok()) { Some(address) } else { None }
}

/// The addresses that `file` has for our names.
pub fn addresses_in(file: &[u8]) -> Vec<IpAddr> {
    file.split(|byte| *byte == b'\n').filter_map(address_of_our_line).collect()
}

/// `file` with a block of these `entries` in place of all our lines, or without a block if there are none. No other byte changes.
///
/// A new block comes first, where it needs no line break after the file's last line. Lines that somebody has added within the
/// block are moved behind it.
pub fn with_block(file: &[u8], entries: &[HostsEntry]) -> Vec<u8> {
    let mut other_lines = Vec::with_capacity(file.len());
    let mut block_offset = None;
    for line in file.split_inclusive(|byte| *byte == b'\n') {
        let text = line.trim_ascii();
        if text == BEGIN.as_bytes() {
            block_offset.get_or_insert(other_lines.len());
        } else if text != END.as_bytes() && address_of_our_line(text).is_none() {
            other_lines.extend_from_slice(line);
        }
    }
    if entries.is_empty() {
        return other_lines;
    }

    let mut block = format!("{BEGIN}\n");
    for HostsEntry { name, address } in entries {
        block.push_str(&format!("{address} {name}\n"));
        // Without an IPv6 line, c-ares asks DNS and waits, and Node.js finds no address on a host that has only IPv6.
        block.push_str(&format!("{} {name}\n", address.to_ipv6_mapped()));
    }
    block.push_str(&format!("{END}\n"));
    let (before, after) = other_lines.split_at(block_offset.unwrap_or(0));
    [before, block.as_bytes(), after].concat()
}

/// Checks that writing a block into `file` is stable, and can be undone. For the fuzz targets.
pub fn fuzz(file: &[u8]) {
    let name: HostName = "db.p2p.internal".parse().expect("a valid name");
    let entries = [HostsEntry { address: name.address(), name }];
    let written = with_block(file, &entries);
    assert_eq!(with_block(&written, &entries), written);
    assert_eq!(with_block(&written, &[]), with_block(file, &[]));
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    fn entry(name: &str) -> HostsEntry {
        HostsEntry {
            name: format!("{name}.p2p.internal").parse().unwrap(),
            address: Ipv4Addr::new(127, 128, 0, 1),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn removing_the_block_restores_every_byte(file in any::<Vec<u8>>()) {
            let written = with_block(&with_block(&file, &[entry("a"), entry("grpc")]), &[entry("c")]);
            prop_assert_eq!(with_block(&written, &[]), file);
        }

        #[test]
        fn a_damaged_block_is_repaired_once(
            lines in prop::collection::vec(prop::sample::select(&[BEGIN, END, "127.128.0.2 a.p2p.internal", "::1 db", ""]), 0..8),
        ) {
            fuzz(lines.join("\r\n").as_bytes());
        }
    }

    #[test]
    fn every_line_with_only_our_names_is_ours() {
        let others = "10.0.0.5\tdb db.p2p.internal\n# 247.128.0.3 c.p2p.internal\n10.0.0.6\n";
        let file = format!(
            "247.128.0.1\ta.p2p.internal\t# managed\r\n{others}  ::ffff:247.128.0.2 a.p2p.internal b.p2p.internal"
        );
        assert_eq!(with_block(file.as_bytes(), &[]), others.as_bytes());
        assert_eq!(addresses_in(file.as_bytes()).len(), 2);
    }

    #[test]
    fn a_block_stays_in_its_place_and_keeps_the_lines_of_others() {
        let file = format!(
            "127.0.0.1 localhost\n{BEGIN}\n127.128.0.9 old.p2p.internal\n10.0.0.5 db\n{END}\n::1 last"
        );
        let written = with_block(file.as_bytes(), &[entry("new")]);
        let expected = format!(
            "127.0.0.1 localhost\n{BEGIN}\n127.128.0.1 new.p2p.internal\n::ffff:127.128.0.1 new.p2p.internal\n{END}\n10.0.0.5 db\n::1 last"
        );
        assert_eq!(String::from_utf8(written).unwrap(), expected);
    }
}
