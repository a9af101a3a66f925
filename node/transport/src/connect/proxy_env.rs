//! The proxy variables, by curl's rules. hyper-util's matcher has others, and silently drops a URL that it cannot parse.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::uri::Authority;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use std::{fmt, net::IpAddr};

/// The proxy that the environment names for TLS connections.
pub struct ProxyEnv {
    variable: &'static str,
    url: String,
    no_proxy: String,
}

impl fmt::Debug for ProxyEnv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProxyEnv").field("variable", &self.variable).finish_non_exhaustive()
    }
}

/// A usable proxy.
pub struct Server {
    /// Its host and port.
    pub authority: Authority,
    /// `USER:PASSWORD` in Base64.
    pub credentials: Option<String>,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("authority", &self.authority).finish_non_exhaustive()
    }
}

impl ProxyEnv {
    /// Reads the variables through `lookup`; `None` if they name no proxy. An empty variable is treated as unset.
    pub fn read(lookup: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let non_empty = |name: &'static str| Some((name, lookup(name).filter(|value| !value.is_empty())?));
        let (variable, url) =
            ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"].into_iter().find_map(non_empty)?;
        let (_, no_proxy) = ["no_proxy", "NO_PROXY"].into_iter().find_map(non_empty).unwrap_or_default();
        Some(Self { variable, url, no_proxy })
    }

    /// The proxy as it was given, with its credentials.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The exemptions as they were given.
    pub fn no_proxy(&self) -> &str {
        &self.no_proxy
    }

    /// Why the proxy is unusable, if it is. The text never quotes the URL, any part of which may be a password.
    pub fn problem(&self) -> Option<String> {
        self.server().err()
    }

    /// Whether `host`, a name or an IP address, must be reached without the proxy.
    pub fn exempts(&self, host: &str) -> bool {
        let matches = |entry: &str| match host.parse::<IpAddr>() {
            Ok(ip) => covers(entry, ip),
            Err(_) => {
                let domain = |name: &str| format!(".{}", name.trim_matches('.').to_ascii_lowercase());
                domain(host).ends_with(&domain(entry))
            }
        };
        self.no_proxy == "*" || self.no_proxy.split([',', ' ', '\t']).any(matches)
    }

    /// Parses the proxy's URL. The error quotes no part of it.
    pub fn server(&self) -> Result<Server, String> {
        let unusable = |reason| format!("the proxy in {} is unusable: {reason}", self.variable);
        let (scheme, rest) = self.url.split_once("://").unwrap_or(("http", &self.url));
        if !scheme.eq_ignore_ascii_case("http") {
            return Err(unusable("only http:// proxies are supported"));
        }
        let (authority, path) = rest.split_once(['/', '?', '#']).unwrap_or((rest, ""));
        if path.contains('@') {
            return Err(unusable("percent-encode /, ? and # in its credentials"));
        }
        let (userinfo, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        // A host is required. Whatever follows the host must be a valid port.
        let is_valid = |authority: &Authority| {
            !authority.host().is_empty()
                && (authority.port().is_some() || authority.host() == authority.as_str())
        };
        let authority = address.trim_end_matches(':').parse().ok().filter(is_valid);
        let authority = authority.ok_or_else(|| unusable("expected http://[USER:PASSWORD@]HOST:PORT"))?;
        let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
        let decoded: Vec<u8> = percent_decode_str(&format!("{user}:{password}")).collect();
        Ok(Server { authority, credentials: (!userinfo.is_empty()).then(|| STANDARD.encode(decoded)) })
    }
}

/// Whether an entry of `NO_PROXY` is the address `ip`, or a network that contains `ip`. An IPv4 address also matches in its
/// IPv4-mapped form.
fn covers(entry: &str, ip: IpAddr) -> bool {
    let Ok(network) = entry.parse::<IpNet>().or_else(|_| entry.parse::<IpAddr>().map(IpNet::from)) else {
        return false;
    };
    match ip.to_canonical() {
        // The entry is written in the IPv4-mapped form.
        IpAddr::V4(ip) if network.addr().to_canonical() != network.addr() => {
            network.contains(&IpAddr::V6(ip.to_ipv6_mapped()))
        }
        ip @ (IpAddr::V4(_) | IpAddr::V6(_)) => network.contains(&ip),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::connect) fn env(variables: &[(&str, &str)]) -> ProxyEnv {
        ProxyEnv::read(|name| {
            variables.iter().find(|variable| variable.0 == name).map(|variable| variable.1.to_owned())
        })
        .unwrap()
    }

    #[test]
    fn lower_case_wins_and_an_empty_variable_is_unset() {
        assert_eq!(env(&[("HTTPS_PROXY", "a"), ("https_proxy", "b")]).url(), "b");
        assert_eq!(env(&[("HTTPS_PROXY", "a"), ("https_proxy", ""), ("all_proxy", "c")]).url(), "a");
        assert_eq!(env(&[("ALL_PROXY", "a"), ("no_proxy", ""), ("NO_PROXY", "b")]).no_proxy(), "b");
    }

    #[test]
    fn credentials_need_no_encoding_and_are_never_quoted() {
        for (url, sent) in
            [(r"AD\bo:{é}|@gw:1", r"AD\bo:{é}|"), ("HTTP://bo@[::1]/", "bo:"), ("bo:%2F%z@gw", "bo:/%z")]
        {
            assert_eq!(
                env(&[("https_proxy", url)]).server().unwrap().credentials,
                Some(STANDARD.encode(sent))
            );
        }
        for url in ["socks5://bo:4711@gw:1", "http://bo:4711/x@gw:1", "bo:4711x", "bo:4711@", "gw:471100"] {
            let problem = env(&[("https_proxy", url)]).problem().expect(url);
            assert!(problem.contains("https_proxy") && !problem.contains("4711"), "{problem}");
        }
    }

    #[test]
    fn exemptions_are_addresses_networks_and_domains() {
        let listed = env(&[("https_proxy", "gw"), ("no_proxy", "10.1.2.3/16 ::1, .Corp.test,,*,2.1")]);
        for host in ["10.1.9.9", "::1", "corp.test", "c1.CORP.test."] {
            assert!(listed.exempts(host), "{host}");
        }
        for host in ["10.2.2.1", "::2", "mycorp.test"] {
            assert!(!listed.exempts(host), "{host}");
            assert!(env(&[("https_proxy", "gw"), ("no_proxy", "*")]).exempts(host));
        }
    }

    #[test]
    fn a_mapped_address_matches_as_ipv4() {
        let listed =
            env(&[("https_proxy", "gw"), ("no_proxy", "10.1.0.0/16,::ffff:10.2.0.1,::ffff:10.3.0.0/112")]);
        for host in ["::ffff:10.1.9.9", "10.2.0.1", "10.3.9.9"] {
            assert!(listed.exempts(host), "{host}");
        }
        assert!(!listed.exempts("10.2.0.2"));
    }
}
