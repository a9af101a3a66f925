//! Other ways to write a configuration, which have one meaning.

use super::*;

#[test]
fn the_keys_of_http_services_read_back_as_they_are_serialized() {
    use crate::setting::Setting;
    let text = "node_id: a\n\
        services: [{name: shop-api, protocol: http, upstream: 'unix:/a', health_url: '/up?k=1'}]\n\
        listeners: [{listen: '127.0.0.1:1', service: shop-api, protocol: http, hosts: [Shop.Example., '::1']}]";
    let config = crate::Config::from_yaml(text, "test").unwrap();
    assert_eq!(config.listeners[0].hosts, ["shop.example", "[::1]"]);
    assert_eq!(config.services.entries()[0].health_url.as_ref().unwrap().to_string(), "/up?k=1");
    assert_eq!(Setting::read(&config.services.to_yaml()).ok(), Some(config.services));
    assert_eq!(Setting::read(&config.listeners.to_yaml()).ok(), Some(config.listeners));
}

#[test]
fn a_policy_may_have_hyphens_in_names() {
    for text in [
        "access: [{methods: [shop-api/GET], allow: [admin]}]",
        "routes: [{methods: [shop/M-SEARCH], timeout: 1s}]",
        "providers: [{services: [shop-api], nodes: [a]}]",
        "access: [{methods: [shop/GET], allow: [a-b], via: [c-1]}]",
    ] {
        assert!(crate::policy::review(text).is_ok(), "{text}");
    }
}

#[test]
fn other_spellings_give_the_same_configuration() {
    let home = format!("state_directory: {}/p2p", std::env::home_dir().unwrap().display());
    for (other, usual) in [
        ("port: '8002'", "port: 8002"),
        ("coordinator_mode: 'true'", "coordinator_mode: true"),
        ("coordinator_mode: Yes", "coordinator_mode: true"),
        ("rate_limit_enabled: off", "rate_limit_enabled: false"),
        ("shutdown_grace: 2.5", "shutdown_grace: 2500ms"),
        ("coordinator_addresses: ['https://a:1/']", "coordinator_addresses: ['a:1']"),
        ("advertise_addresses: ['https://[::1]:9']", "advertise_addresses: ['[::1]:9']"),
        ("state_directory: ~/p2p", &home),
        ("<<: {port: 1, zone: a}\nport: 2", "zone: a\nport: 2"),
        (
            "services: [&a {name: a.A, upstream: 'http://a:1'}, {<<: *a, name: a.B}]",
            "services: [{name: a.A, upstream: 'http://a:1'}, {name: a.B, upstream: 'http://a:1'}]",
        ),
    ] {
        assert_eq!(format!("{:?}", valid(other)), format!("{:?}", valid(usual)), "{other}");
    }
    for level in ["warning", "WARNING", "err", "notice", "info,p2p_node::gossip=verbose"] {
        valid(&format!("log_level: {level}"));
    }
}

#[test]
fn a_file_in_utf16_with_crlf_reads_like_a_clean_one() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("node.yaml");
    let saved = format!("\u{feff}{}", FOUNDING_EXAMPLE.replace('\n', "\r\n"));
    fs::write(&file, saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    let read = Config::load(&file, std::iter::empty(), &[]).unwrap();
    assert_eq!(format!("{read:?}"), format!("{:?}", yaml(FOUNDING_EXAMPLE).unwrap()));
}

#[test]
fn an_ipv6_address_needs_quotes_only_in_a_file_and_gets_that_advice() {
    assert!(errors("bind_address: ::").contains("in quotes"), "{}", errors("bind_address: ::"));
    assert_eq!(load("node_id: n", &[], &["bind_address=::"]).unwrap().bind_address.to_string(), "::");
}
