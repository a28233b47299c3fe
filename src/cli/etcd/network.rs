//! The facts about the network on which etcd's flags depend: name resolution and the default address of this machine.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use url::Url;

/// As in etcd. The name of a new pod resolves only after a delay.
const RESOLVE_WITHIN: Duration = Duration::from_secs(30);
const RESOLVE_EVERY: Duration = Duration::from_millis(500);

/// Access to the network, which tests and the fuzzer replace.
#[derive(Clone, Copy)]
pub(super) struct Network {
    /// Returns the addresses of a URL, or none if its name does not resolve.
    pub resolve: fn(&Url) -> Vec<SocketAddr>,
    /// Returns the source address of the default route.
    pub default_host: fn() -> Option<IpAddr>,
    /// Time for which a new member waits until its names resolve.
    pub patience: Duration,
}

impl Network {
    pub(crate) const SYSTEM: Network = Network {
        resolve: |url| url.socket_addrs(|| None).unwrap_or_default(),
        default_host,
        patience: RESOLVE_WITHIN,
    };

    #[cfg(any(test, feature = "fuzzing", debug_assertions))]
    pub(crate) const OFFLINE: Network = Network {
        resolve: |_| Vec::new(),
        default_host: || None,
        patience: Duration::ZERO,
    };

    /// Whether two peer URLs have a common address. Returns `None` if a name does not resolve. `waits` retries such a name.
    #[expect(clippy::disallowed_methods, reason = "the runtime has not started yet")]
    pub(crate) fn is_same_address(&self, a: &str, b: &str, waits: bool) -> Option<bool> {
        let parse = |url| Url::parse(&metcd_setup::config::parse_etcd_peer_url(url).ok()?).ok();
        let Some((a, b)) = parse(a).zip(parse(b)).filter(|(a, b)| a.port() == b.port()) else {
            return Some(false);
        };
        let begun = Instant::now();
        loop {
            let (of_a, of_b) = ((self.resolve)(&a), (self.resolve)(&b));
            if !of_a.is_empty() && !of_b.is_empty() {
                return Some(of_a.iter().any(|address| of_b.contains(address)));
            }
            if !waits || begun.elapsed() >= self.patience {
                return None;
            }
            std::thread::sleep(RESOLVE_EVERY);
        }
    }
}

/// Like etcd, this works only on Linux.
fn default_host() -> Option<IpAddr> {
    let routes = std::fs::read_to_string("/proc/net/route").ok()?;
    let gateway = routes
        .lines()
        .find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, "00000000", gateway, _, _, _, _, "00000000", ..] => u32::from_str_radix(gateway, 16).ok().filter(|gateway| *gateway != 0),
            _ => None,
        })?;
    // Connecting a UDP socket selects the source address and sends nothing.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((Ipv4Addr::from(gateway.to_ne_bytes()), 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
