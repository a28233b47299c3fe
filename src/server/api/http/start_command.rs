//! The shell command that starts a member after `POST /members` or `POST /members/replace` has added it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use metcd_client::member_url::MemberUrl;
use metcd_setup::config::Config;

use crate::api::Member;

/// Returns the command for `new`. It repeats the TLS files and the engines of this member, whose configuration is `config`. `has_users`
/// selects `cluster.join_peers`, which needs no token.
pub(super) fn start_command(config: &Config, new: &Member, others: &[Member], has_users: bool) -> Option<String> {
    let peer_url = MemberUrl::parse(&new.peer_url).ok()?;
    let client_url = match MemberUrl::parse(&new.client_url) {
        Ok(given) => given,
        Err(_) => unused_url(&peer_url, others, config.tls_client.cert.is_some())?,
    };
    let mut flags = vec![("--id", new.id.to_string()), ("--data-dir", format!("metcd-data-{}", new.id))];
    flags.extend((!new.name.is_empty()).then(|| ("--name", new.name.clone())));
    for (url, listen, advertise) in [
        (&client_url, "--listen-client", "--advertise-client-url"),
        (&peer_url, "--listen-peer", "--advertise-peer-url"),
    ] {
        let unknown = if url.is_loopback() {
            Ipv4Addr::LOCALHOST
        } else {
            Ipv4Addr::UNSPECIFIED
        };
        flags.push((listen, SocketAddr::new(url.ip().unwrap_or(unknown.into()), url.port()?).to_string()));
        flags.extend(url.ip().is_none().then(|| (advertise, url.to_string())));
    }
    flags.push(match has_users || config.tls_client.cert.is_some() {
        true => ("--set", format!("cluster.join_peers={}", config.advertise.peer_url)),
        false => ("--join", config.advertise.client_url.clone()),
    });
    flags.extend(shared_settings(config).into_iter().map(|setting| ("--set", setting)));
    let words = flags.iter().map(|(flag, value)| format!(" {flag} {}", quoted(value)));
    Some(words.fold("metcd serve".to_owned(), |command, word| command + &word))
}

/// Returns a client URL on the host of `peer_url`. By convention, its port is one below the peer port.
fn unused_url(peer_url: &MemberUrl, others: &[Member], is_secure: bool) -> Option<MemberUrl> {
    let urls = others.iter().flat_map(|member| [&member.peer_url, &member.client_url]);
    let is_same_host = |url: &MemberUrl| url.host() == peer_url.host() || (url.is_loopback() && peer_url.is_loopback());
    let used: Vec<u16> = (urls.filter_map(|url| MemberUrl::parse(url).ok()))
        .filter_map(|url| url.port().filter(|_| is_same_host(&url)))
        .collect();
    let peer_port = peer_url.port()?;
    let above = (1..=u16::MAX).map_while(|step| peer_port.checked_add(step));
    let port = std::iter::once(peer_port - 1)
        .chain(above)
        .find(|port| *port != 0 && !used.contains(port))?;
    let scheme = if is_secure { "https" } else { "http" };
    MemberUrl::parse(&format!("{scheme}://{}:{port}", peer_url.host())).ok()
}

/// Returns the settings without which the new member could not reach its peers, or would be less protected than they are.
fn shared_settings(config: &Config) -> Vec<String> {
    let (client, peer) = (&config.tls_client, &config.tls_peer);
    let files: [(&str, &Option<PathBuf>); 9] = [
        ("tls.peer.secret_file", &peer.secret_file),
        ("tls.peer.cert", &peer.cert),
        ("tls.peer.key", &peer.key),
        ("tls.peer.ca", &peer.ca),
        ("tls.peer.crl", &peer.crl),
        ("tls.client.cert", &client.cert),
        ("tls.client.key", &client.key),
        ("tls.client.ca", &client.ca),
        ("tls.client.crl", &client.crl),
    ];
    let file = |(key, path): (&str, &Option<PathBuf>)| Some(format!("{key}={}", std::path::absolute(path.as_ref()?).ok()?.display()));
    let mut settings: Vec<String> = files.into_iter().filter_map(file).collect();
    for (key, names) in [("tls.peer", &peer.allowed_names), ("tls.client", &client.allowed_names)] {
        settings.extend((!names.is_empty()).then(|| format!("{key}.allowed_names={}", toml::Value::from(names.clone()))));
    }
    let default = Config::default();
    for (key, value, default) in [
        (
            "tls.client.require_cert",
            client.require_cert.to_string(),
            default.tls_client.require_cert.to_string(),
        ),
        (
            "tls.client.cert_auth",
            client.cert_auth.to_string(),
            default.tls_client.cert_auth.to_string(),
        ),
        (
            "store.backend",
            config.store.backend.name().to_owned(),
            default.store.backend.name().to_owned(),
        ),
        (
            "wal.engine",
            config.wal.engine.name().to_owned(),
            default.wal.engine.name().to_owned(),
        ),
    ] {
        settings.extend((value != default).then(|| format!("{key}={value}")));
    }
    settings
}

/// Quotes a word for a POSIX shell.
fn quoted(word: &str) -> String {
    match word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=".contains(c)) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str, peer_url: &str, client_url: &str) -> Member {
        Member {
            id,
            name: name.to_owned(),
            peer_url: peer_url.to_owned(),
            client_url: client_url.to_owned(),
            votes: false,
            wanted_as_voter: true,
            witness: false,
            replaces: None,
        }
    }

    #[test]
    fn command_has_free_ports_and_quotes_the_text_of_users() {
        let others = [member(1, "", "http://127.0.0.1:3380", "http://127.0.0.1:3379")];
        let command = |name, peer_url| start_command(&Config::default(), &member(4, name, peer_url, ""), &others, false).unwrap();
        let start = "metcd serve --id 4 --data-dir metcd-data-4";
        for (name, peer_url, flags) in [
            (
                "",
                "http://127.0.0.1:6380",
                "--listen-client 127.0.0.1:6379 --listen-peer 127.0.0.1:6380",
            ),
            ("", "http://[::1]:3381", "--listen-client '[::1]:3382' --listen-peer '[::1]:3381'"),
            (
                "a'; $(b)",
                "http://kv4:3380",
                r"--name 'a'\''; $(b)' --listen-client 0.0.0.0:3379 --advertise-client-url http://kv4:3379 --listen-peer 0.0.0.0:3380 --advertise-peer-url http://kv4:3380",
            ),
        ] {
            assert_eq!(command(name, peer_url), format!("{start} {flags} --join http://127.0.0.1:3379"));
        }
    }
}
