//! `metcd cert new`: creates a directory for each member, and the credentials of the administrator.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use http::Uri;
use metcd_core::state::auth::first_token;
use metcd_setup::tls::time::now;
use metcd_setup::tls::{Authority, Issued, SERVER_DAYS, describe_pem};
use tokio_rustls::rustls::pki_types::ServerName;

use super::ca::{authority, read};
use super::{PRIVATE, PUBLIC, failed, make_directory, replace, secret_line, write_new};
use crate::cli::io::output::warn;
use crate::cli::{CliError, print};

const DEFAULT_PEER_PORT: u16 = 3380;
/// In the top directory this file contains the root token. In a member's directory it contains the hash of the token.
const ROOT_TOKEN: &str = "root.token";
const JOIN_TOKEN: &str = "join.token";

/// `metcd cert new`
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  metcd cert new secure --member 1=https://10.0.0.1:3380 \\
      --member 2=https://10.0.0.2:3380 --member 3=https://10.0.0.3:3380
  metcd cert new secure --member 1=https://10.0.0.1:3380 \\
      --data-dir /var/lib/metcd/data --backup-url s3://backups/cluster1
  metcd cert new secure --member 4=https://10.0.0.4:3380    # add a member to the cluster
  metcd cert new secure --renew                             # before the certificates expire
  metcd cert new secure --client alice                      # a client certificate

Copy each member's directory to its machine and start it there with `metcd serve --config member1/metcd.toml`. A running member takes
new files of a certificate within ten seconds.

Without --data-dir, commands in other directories find the data through member1-data.toml, which the first start writes next to the \
configuration, or in /var/lib/metcd with the package. A working directory that has data always uses that data.")]
pub(crate) struct NewArgs {
    /// Output directory. If it already contains a cluster, the members are added to that cluster.
    dir: PathBuf,
    /// ID and peer URL of a member. Its client port is the peer port minus 1. Can be repeated.
    #[arg(long = "member", value_name = "ID=PEER_URL", value_parser = member)]
    members: Vec<Member>,
    /// Issue a client certificate for this user into DIR/clients/USER. Can be repeated.
    #[arg(long = "client", value_name = "USER", value_parser = super::client::user_name)]
    clients: Vec<String>,
    /// Additional host name or IP address for the certificates, such as kv.example.com. Can be repeated.
    #[arg(long = "san", value_name = "NAME", value_delimiter = ',', value_parser = alternative_name)]
    names: Vec<String>,
    /// Validity period of the certificates.
    #[arg(long, value_name = "DAYS", default_value_t = SERVER_DAYS, value_parser = clap::value_parser!(u16).range(1..))]
    days: u16,
    /// Absolute data directory on the machine of each member [default: memberID-data in the working directory of its first start].
    #[arg(long, value_name = "PATH", value_parser = absolute_path)]
    data_dir: Option<String>,
    /// Destination of an encrypted continuous backup for a new cluster [backup.url].
    #[arg(long, value_name = "URL")]
    backup_url: Option<String>,
    /// Renew the certificates of the existing members, keeping their names.
    #[arg(long)]
    renew: bool,
}

/// A member from the command line or from an existing directory.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Member {
    id: u64,
    /// In URL syntax, with brackets around an IPv6 address.
    host: String,
    peer_port: u16,
}

impl Member {
    fn peer_url(&self) -> String {
        format!("https://{}:{}", self.host, self.peer_port)
    }

    fn client_url(&self) -> String {
        format!("https://{}:{}", self.host, self.peer_port - 1)
    }

    fn directory(&self, within: &Path) -> PathBuf {
        within.join(format!("member{}", self.id))
    }

    /// Returns the listen address: loopback for a loopback host, otherwise all interfaces.
    fn listens_on(&self) -> String {
        let host = self.host.trim_matches(['[', ']']);
        match host.parse::<IpAddr>() {
            Ok(address) if address.is_loopback() => self.host.clone(),
            Ok(IpAddr::V6(_)) => "[::]".to_owned(),
            Err(_) if host == "localhost" => "127.0.0.1".to_owned(),
            Ok(IpAddr::V4(_)) | Err(_) => "0.0.0.0".to_owned(),
        }
    }
}

/// Parses `1=https://10.0.0.1:3380`. Scheme and port are optional.
fn member(text: &str) -> Result<Member, String> {
    let wrong = || "expected ID=PEER_URL, such as 1=https://10.0.0.1:3380".to_owned();
    let (id, url) = text.split_once('=').ok_or_else(wrong)?;
    let url = if url.contains("://") {
        url.to_owned()
    } else {
        format!("https://{url}")
    };
    let uri: Uri = url.trim_end_matches('/').parse().map_err(|_| wrong())?;
    let authority = uri
        .authority()
        .filter(|_| uri.path() == "/" && uri.query().is_none())
        .ok_or_else(wrong)?;
    let peer_port = authority.port_u16().unwrap_or(DEFAULT_PEER_PORT);
    let is_known = matches!(uri.scheme_str(), Some("http" | "https")) && !authority.as_str().contains('@');
    let id = id
        .trim()
        .parse()
        .ok()
        .filter(|&id| id > 0 && is_known && peer_port > 1)
        .ok_or_else(wrong)?;
    let host = authority.host().to_ascii_lowercase();
    Ok(Member { id, host, peer_port })
}

/// Rejects names that no client can match, such as URLs.
fn alternative_name(text: &str) -> Result<String, String> {
    let name = text.trim().trim_matches(['[', ']']);
    match ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)) {
        Ok(_) => Ok(name.to_owned()),
        Err(_) => Err("expected a host name or IP address without scheme and port, such as kv.example.com".to_owned()),
    }
}

fn absolute_path(text: &str) -> Result<String, String> {
    match Path::new(text).is_absolute() {
        true => Ok(text.to_owned()),
        false => Err("expected an absolute path, such as /var/lib/metcd/data".to_owned()),
    }
}

pub(super) fn run(args: &NewArgs) -> Result<(), CliError> {
    if args.clients.is_empty() || !args.members.is_empty() || args.renew {
        create_members(args)?;
    }
    if args.clients.is_empty() {
        return Ok(());
    }
    let ca = args.dir.join("ca.pem");
    if !ca.exists() {
        warn(&format!("created a new CA: set tls.client.ca to {} on each member", ca.display()));
    }
    make_directory(&args.dir)?;
    let authority = authority(&args.dir)?;
    check_validity(&ca, args.days)?;
    let mut users = args.clients.iter();
    users.try_for_each(|user| super::client::issue(&args.dir, &authority, user, args.days))
}

fn create_members(args: &NewArgs) -> Result<(), CliError> {
    if args.members.is_empty() && !args.renew {
        return Err(CliError::usage(
            "no members specified: use --member 1=https://10.0.0.1:3380 once per member",
        ));
    }
    if args.members.is_empty() && members_in(&args.dir)?.is_empty() {
        return Err(failed(
            &args.dir,
            "no members to renew: specify the directory that contains ca.pem and the member directories",
        ));
    }
    if let Some(url) = &args.backup_url
        && !args.members.is_empty()
    {
        super::backup::check_url(url)?;
        if args.dir.exists() && !members_in(&args.dir)?.is_empty() {
            return Err(CliError::usage(
                "--backup-url applies only to a new cluster: an added member gets the section [backup] of the existing files",
            ));
        }
    }
    let ca = args.dir.join("ca.pem");
    let is_new_ca = !ca.exists();
    make_directory(&args.dir)?;
    let authority = authority(&args.dir)?;
    check_validity(&ca, args.days)?;
    let there = members_in(&args.dir)?;
    if args.renew {
        for member in there.values() {
            if is_new_ca {
                replace(&member.directory(&args.dir).join("ca.pem"), &read(&ca)?, PUBLIC)?;
            }
            renew(args, &authority, member)?;
        }
    }
    if is_new_ca && !there.is_empty() {
        warn(&format!("warning: created a new CA: distribute {} to all clients", ca.display()));
    }
    let mut new = BTreeMap::new();
    for member in &args.members {
        let id = member.id;
        if there.contains_key(&id) || new.insert(id, member.clone()).is_some() {
            let message = format!("member {id} already exists, and IDs cannot be reused: use --renew to renew its certificate");
            return Err(CliError::Usage(message));
        }
    }
    let secret = secret(&args.dir, there.values().next())?;
    // A new cluster starts with authentication enabled.
    let token = there.is_empty().then(|| first_token(rand::random()));
    if let Some((text, _)) = &token {
        write_new(&args.dir.join(ROOT_TOKEN), &format!("{text}\n"), PRIVATE)?;
        curlrc(&args.dir, text)?;
    }
    for member in new.values() {
        let directory = member.directory(&args.dir);
        make_directory(&directory)?;
        let issued = sign(&authority, names_of(member, &args.names), args.days)?;
        write_new(&directory.join("key.pem"), &issued.key, PRIVATE)?;
        write_new(&directory.join("cert.pem"), &issued.cert, PUBLIC)?;
        write_new(&directory.join("ca.pem"), &read(&args.dir.join("ca.pem"))?, PUBLIC)?;
        write_new(&directory.join("peer.secret"), &secret, PRIVATE)?;
        if let Some((_, hash)) = &token {
            write_new(&directory.join(ROOT_TOKEN), &format!("{hash}\n"), PRIVATE)?;
        }
        let backup = match &args.backup_url {
            Some(url) => super::backup::create(url, &args.dir, &directory)?,
            None => super::backup::inherit(there.values().map(|one| one.directory(&args.dir)), &directory)?,
        };
        let data_dir = args.data_dir.clone().unwrap_or_else(|| format!("member{}-data", member.id));
        write_new(
            &directory.join("metcd.toml"),
            &(configuration(member, &data_dir, &new, &there) + &backup),
            PUBLIC,
        )?;
    }
    print(&what_next(&args.dir, &new, &there))?;
    if args.backup_url.is_some() && !new.is_empty() {
        let key = args.dir.join(super::backup::KEY_FILE);
        print(&format!("Store {} outside the cluster: a restore needs it.\n", key.display()))?;
    }
    Ok(())
}

/// Fails if the CA is not valid now. Warns if it expires before a new certificate would.
fn check_validity(file: &Path, days: u16) -> Result<(), CliError> {
    const REMEDY: &str = "To create a new CA, move ca.pem and ca-key.pem away and run `metcd cert new DIR --renew`";
    let chain = describe_pem(read(file)?.as_bytes());
    let ca = chain.first().ok_or_else(|| failed(file, "no certificate in PEM format"))?;
    let (start, end) = (ca.begins.date(), ca.ends.date());
    if ca.ends <= now() {
        return Err(failed(file, format!("the CA expired on {end}. {REMEDY}")));
    }
    if ca.begins > now() {
        return Err(failed(file, format!("the CA is not valid before {start}: check the system clock")));
    }
    if (end - now().date()).whole_days() < i64::from(days) {
        warn(&format!(
            "warning: the CA expires on {end}, and clients reject the new certificates after that date. {REMEDY}"
        ));
    }
    Ok(())
}

/// Reads the existing members from their configuration files.
fn members_in(dir: &Path) -> Result<BTreeMap<u64, Member>, CliError> {
    let mut members = BTreeMap::new();
    for entry in std::fs::read_dir(dir).map_err(|error| failed(dir, error))? {
        let path = entry.map_err(|error| failed(dir, error))?.path().join("metcd.toml");
        if !path.exists() {
            continue;
        }
        let table: toml::Table = read(&path)?.parse().map_err(|error| failed(&path, error))?;
        let id = table.get("node").and_then(|node| node.get("id")?.as_integer());
        let url = table.get("advertise").and_then(|advertise| advertise.get("peer_url")?.as_str());
        let found = id.zip(url).and_then(|(id, url)| member(&format!("{id}={url}")).ok());
        let found = found.ok_or_else(|| failed(&path, "node.id or advertise.peer_url is missing"))?;
        members.insert(found.id, found);
    }
    Ok(members)
}

fn secret(dir: &Path, other: Option<&Member>) -> Result<String, CliError> {
    match other {
        Some(member) => read(&member.directory(dir).join("peer.secret")),
        None => Ok(secret_line()),
    }
}

/// Returns the subject alternative names: the host, the loopback names, and `more`.
fn names_of(member: &Member, more: &[String]) -> Vec<String> {
    let host = member.host.trim_matches(['[', ']']).to_owned();
    let own = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let mut names = vec![host];
    for name in own.iter().chain(more) {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
    names
}

fn sign(authority: &Authority, names: Vec<String>, days: u16) -> Result<Issued, CliError> {
    let issued = authority.sign_server(&names, days);
    issued.map_err(|error| CliError::Usage(format!("cannot create a certificate for {}: {error}", names.join(", "))))
}

/// Replaces the key, then the certificate. A member that reloads in between detects the mismatch and keeps the old pair.
fn renew(args: &NewArgs, authority: &Authority, member: &Member) -> Result<(), CliError> {
    let directory = member.directory(&args.dir);
    let cert = directory.join("cert.pem");
    let old = describe_pem(read(&cert)?.as_bytes()).into_iter().next();
    let names = old.map(|old| old.names).unwrap_or_default();
    let issued = sign(authority, names_of(member, &[names, args.names.clone()].concat()), args.days)?;
    replace(&directory.join("key.pem"), &issued.key, PRIVATE)?;
    replace(&cert, &issued.cert, PUBLIC)?;
    print(&format!("{}: certificate and key renewed\n", directory.display()))
}

fn configuration(member: &Member, data_dir: &str, new: &BTreeMap<u64, Member>, there: &BTreeMap<u64, Member>) -> String {
    let Member { id, peer_port, .. } = member;
    let (listens_on, client_port) = (member.listens_on(), peer_port - 1);
    let (client_url, peer_url) = (member.client_url(), member.peer_url());
    let cluster = if there.is_empty() {
        let members = new
            .values()
            .map(|one| format!("    {{ id = {}, peer_url = \"{}\" }},\n", one.id, one.peer_url()));
        let urls = new.values().map(|one| format!("\"{}\"", one.peer_url())).collect::<Vec<_>>();
        format!(
            "members = [\n{}]\n\
             # Enable this line after the first start. No new cluster is then created, even if all members lose their data.\n\
             # join_peers = [{}]\n\n\
             [auth]\nroot_token_file = \"{ROOT_TOKEN}\"",
            members.collect::<String>(),
            urls.join(", ")
        )
    } else {
        let urls = there.values().map(|one| format!("\"{}\"", one.client_url())).collect::<Vec<_>>();
        format!(
            "join = [{}]\njoin_ca = \"ca.pem\"\njoin_token_file = \"{JOIN_TOKEN}\"",
            urls.join(", ")
        )
    };
    let comment = match Path::new(data_dir).is_relative() {
        true => metcd_setup::config::generated::FIRST_START_LINE,
        false => "",
    };
    let data_dir = toml::Value::from(data_dir);
    format!(
        "\
# Created by `metcd cert new`. Certificate, key and token paths are relative to this file.
{comment}
[node]
id = {id}
data_dir = {data_dir}

[listen]
client = \"{listens_on}:{client_port}\"
peer = \"{listens_on}:{peer_port}\"
insecure = \"refuse\"

[advertise]
client_url = \"{client_url}\"
peer_url = \"{peer_url}\"

[cluster]
{cluster}

[tls.client]
cert = \"cert.pem\"
key = \"key.pem\"
ca = \"ca.pem\"

[tls.peer]
secret_file = \"peer.secret\"
"
    )
}

/// Writes a curl configuration file with the CA and the root token.
fn curlrc(dir: &Path, token: &str) -> Result<(), CliError> {
    let path = dir.join("curlrc");
    let ca = std::fs::canonicalize(dir.join("ca.pem")).map_err(|error| failed(dir, error))?;
    let ca = ca.display().to_string().replace('\\', "\\\\").replace('"', "\\\"");
    let lines = format!("cacert = \"{ca}\"\nheader = \"Authorization: Bearer {token}\"\n");
    write_new(&path, &format!("# curl -K {}\n{lines}", path.display()), PRIVATE)
}

fn what_next(dir: &Path, new: &BTreeMap<u64, Member>, there: &BTreeMap<u64, Member>) -> String {
    let Some(first) = new.values().next() else {
        return String::new();
    };
    let dir = dir.display();
    let mut text = String::new();
    for member in new.values() {
        text += &format!("{dir}/member{}  for {}\n", member.id, member.host);
    }
    let Member { id, .. } = first;
    let endpoint = there.values().next().unwrap_or(first).client_url();
    // `metcd status` authenticates only to the listed members.
    let running = if there.is_empty() { new } else { there };
    let endpoints = running.values().map(Member::client_url).collect::<Vec<_>>().join(",");
    let environment = format!("export METCD_ENDPOINTS={endpoints} METCD_CACERT={dir}/ca.pem METCD_TOKEN=$(cat {dir}/{ROOT_TOKEN})");
    if there.is_empty() {
        text += "Copy each directory to its machine. With the package, install its files in /etc/metcd and start the service.\n";
        text += &format!("Without a service, start the member:  metcd serve --config member{id}/metcd.toml\n");
        text += &format!("Then:  curl -K {dir}/curlrc {endpoint}/hello -XPUT -d world\n  or:  {environment}\n");
        text += &format!("Store {dir}/ca-key.pem offline: this key can impersonate any member. {dir}/{ROOT_TOKEN} gives full access.\n");
    } else {
        text += &format!("Create a join token for the new member:  {environment}\n");
        // The user exists from the second new member on.
        text += "  metcd user grant new-member join 2>/dev/null || metcd user add new-member --role join\n";
        text += &format!("  (umask 077; metcd token new new-member >{dir}/member{id}/{JOIN_TOKEN})\n");
        text += &format!("If the members have a section [backup] that their files in {dir} lack, add it to the new metcd.toml.\n");
        text += &format!("Then copy the directory to its machine and start the member:  metcd serve --config member{id}/metcd.toml\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_argument_is_parsed_with_defaults() {
        let read = |text: &str| member(text).map(|member| (member.id, member.peer_url(), member.listens_on()));
        let expected = |id, url: &str, listens: &str| Ok((id, url.to_owned(), listens.to_owned()));
        assert_eq!(read("1=https://10.0.0.1:3380"), expected(1, "https://10.0.0.1:3380", "0.0.0.0"));
        assert_eq!(read("2=KV-2.example"), expected(2, "https://kv-2.example:3380", "0.0.0.0"));
        assert_eq!(read("3=http://[::1]:4380/"), expected(3, "https://[::1]:4380", "[::1]"));
        assert_eq!(read("3=localhost:4380"), expected(3, "https://localhost:4380", "127.0.0.1"));
        for bad in [
            "",
            "https://a:1",
            "0=a:2",
            "x=a:2",
            "1=a:1",
            "1=a:2/x",
            "1=u@a:2",
            "1=ftp://a:2",
            "1=",
        ] {
            assert!(member(bad).is_err(), "{bad}");
        }
    }
}
