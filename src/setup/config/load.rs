//! Merges the layers into a [`Config`] and fills in derived defaults.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use metcd_client::text::{self, InvalidText};

use super::as_etcd::{AsEtcd, wider_kind};
use super::error::{ConfigError, Problem};
use super::generated::GeneratedDir;
use super::keys::KEYS;
use super::layer::{Flag, Layer};
use super::settings::Settings;
use super::{Config, InitialMember, check, environment, find_home, member_of, own_directory};

/// Configuration sources in increasing order of precedence. All override the built-in defaults.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// A TOML file.
    pub file: Option<PathBuf>,
    /// The environment, as returned by [`std::env::vars_os`].
    pub env: Vec<(OsString, OsString)>,
    /// The command line.
    pub flags: Vec<Flag>,
}

/// A validated configuration with its warnings and origins.
#[derive(Debug, Clone, PartialEq)]
pub struct Loaded {
    pub config: Config,
    /// Warnings about valid but risky settings, logged at startup.
    pub warnings: Vec<String>,
    /// Origin of each value, by `section.key`.
    pub origins: BTreeMap<&'static str, String>,
}

/// Reads, merges and validates all layers.
///
/// # Errors
/// Returns all problems of the first invalid layer, each with its origin. If all layers are valid, returns conflicts between settings.
pub fn load(sources: &Sources) -> Result<Loaded, ConfigError> {
    load_for(sources, environment::DATA_AND_ACCESS)
}

/// Like [`load`], for a command that uses only some keys, and lacks the flags that a wrapper gives to the member. A misspelled variable is
/// an error only if its key starts with one of `strict`.
pub fn load_for(sources: &Sources, strict: &[&str]) -> Result<Loaded, ConfigError> {
    let (layers, warning) = read_layers(sources)?;
    let mut loaded = merge(layers)?;
    loaded.warnings.extend(warning);
    let of_flags = Vec::from_iter(sources.flags.iter().map(|flag| flag.path.as_str()));
    check_variables(loaded, &sources.env, strict, &of_flags)
}

fn check_variables(mut loaded: Loaded, env: &[(OsString, OsString)], strict: &[&str], of_flags: &[&str]) -> Result<Loaded, ConfigError> {
    let misspelled = environment::misspelled_variables(env, &loaded.config, strict, of_flags);
    if !misspelled.errors.is_empty() {
        return Err(ConfigError {
            problems: misspelled.errors,
        });
    }
    loaded.warnings.extend(misspelled.warnings);
    Ok(loaded)
}

/// Returns `node.data_dir`. Unlike [`load`], it accepts settings that are valid only with the flags of another process.
pub fn data_dir(sources: &Sources) -> Result<PathBuf, ConfigError> {
    let (layers, _warning) = read_layers(sources)?;
    let (config, _settings) = build(layers)?;
    Ok(own_directory(&config.node.data_dir, false))
}

/// Returns the layers above the defaults, and a warning about the data directory.
fn read_layers(sources: &Sources) -> Result<(Vec<Layer>, Option<String>), ConfigError> {
    let mut layers = Vec::from_iter(sources.file.as_deref().map(read_file).transpose()?);
    layers.extend([Layer::from_env(&sources.env)?, Layer::from_flags(&sources.flags, |_| None)?]);
    let warning = locate_generated(&mut layers);
    Ok((layers, warning))
}

/// Replaces a generated data directory with the location of its data. Returns a warning if a record has decided.
fn locate_generated(layers: &mut [Layer]) -> Option<String> {
    let setting = layers.iter_mut().rev().find_map(|layer| layer.get_mut("node.data_dir"))?;
    let generated = GeneratedDir::new(Path::new(setting.value.as_str()?), &setting.origin)?;
    let found = generated.elsewhere()?.display().to_string();
    setting.value = found.clone().into();
    Some(format!(
        "node.data_dir is relative, and means {found} as at its first use: set it to that path. For a new directory, delete {}",
        generated.record_file()?.display()
    ))
}

/// Like [`load`], for the translated flags of etcd. Those with a key of `defaults` are defaults of etcd, which a variable would replace.
///
/// # Errors
/// See [`load`].
pub fn load_as_etcd(env: &[(OsString, OsString)], flags: &[Flag], defaults: &[String], as_etcd: AsEtcd) -> Result<Loaded, ConfigError> {
    let loaded = merge_as([Layer::from_env(env)?, Layer::from_flags(flags, wider_kind)?], Some(as_etcd))?;
    let given = flags.iter().filter(|flag| !defaults.contains(&flag.path));
    let of_flags = Vec::from_iter(given.map(|flag| flag.path.as_str()));
    check_variables(loaded, env, environment::DATA_AND_ACCESS, &of_flags)
}

/// Returns the invalid values among the translated flags of etcd. Unlike [`load_as_etcd`], it accepts an incomplete list.
pub fn etcd_flag_problems(flags: &[Flag]) -> Vec<Problem> {
    Layer::from_flags(flags, wider_kind)
        .err()
        .map_or_else(Vec::new, |error| error.problems)
}

/// Applies the layers to the defaults and validates the combination.
pub(super) fn merge(layers: impl IntoIterator<Item = Layer>) -> Result<Loaded, ConfigError> {
    merge_as(layers, None)
}

/// Applies the layers to the defaults, without derived defaults and checks.
fn build(layers: impl IntoIterator<Item = Layer>) -> Result<(Config, Settings), ConfigError> {
    let mut settings = Settings([Layer::defaults()?].into_iter().chain(layers).collect());
    settings.expand_paths()?;
    let config = settings
        .build()
        .map_err(|error| ConfigError::one("configuration", error.to_string()))?;
    Ok((config, settings))
}

fn merge_as(layers: impl IntoIterator<Item = Layer>, as_etcd: Option<AsEtcd>) -> Result<Loaded, ConfigError> {
    let (mut config, settings) = build(layers)?;
    config.node.data_dir = own_directory(&config.node.data_dir, as_etcd.is_some());
    config.as_etcd = as_etcd;
    complete(&mut config, &settings)?;
    let warnings = check::between_values(&config, &settings)?;
    let origins = KEYS.iter().map(|key| (key.path, settings.origin(key.path).to_owned())).collect();
    Ok(Loaded { config, warnings, origins })
}

fn read_file(path: &Path) -> Result<Layer, ConfigError> {
    let name = path.display().to_string();
    let unreadable = |why: String| ConfigError::one(&name, format!("cannot be read: {why}: check the path"));
    let path = find_home(path).map_err(unreadable)?;
    let text = text::read_file(&path).map_err(|error| match InvalidText::of(&error) {
        Some(InvalidText { line, fault, .. }) => {
            ConfigError::one(format!("{name}:{line}"), format!("this line is {fault}: save the file as UTF-8"))
        }
        None => unreadable(error.to_string()),
    })?;
    Layer::from_toml(&name, &text)
}

/// Fills in values that depend on other settings or on the owner of the data directory.
fn complete(config: &mut Config, settings: &Settings) -> Result<(), ConfigError> {
    config.id_is_given = settings.is_given("node.id");
    // The cluster assigns an ID to a joining member without an explicit ID.
    if config.cluster.joins() && !config.id_is_given {
        config.node.id = None;
    }
    super::witness::adapt(config);
    config.cluster.members.sort_by_key(|member| member.id);
    advertise(config, settings)?;
    // A member that replaced a lost member keeps its configuration, but has another ID.
    if config.cluster.replace_lost_members && config.id_is_given {
        config.node.name = config.name();
    }
    if let (Some(id), false, true) = (config.node.id, config.cluster.joins(), config.cluster.members.is_empty()) {
        let peer_url = config.advertise.peer_url.clone();
        config.cluster.members = vec![InitialMember { id, peer_url }];
    }
    Ok(())
}

/// Derives the advertised URLs. Once the data directory is initialized, its ID selects this member's entry in `cluster.members`.
fn advertise(config: &mut Config, settings: &Settings) -> Result<(), ConfigError> {
    let id = match config.cluster.replace_lost_members && config.id_is_given {
        true => config.node.id,
        false => member_of(&config.node.data_dir).or(config.node.id),
    };
    let own_entry = config.cluster.members.iter().find(|member| Some(member.id) == id);
    let advertise = &mut config.advertise;
    if let Some(socket) = config.listen.sockets.first()
        && config.listen.sockets_only
        && advertise.client_url.is_empty()
    {
        advertise.client_url = socket.to_string();
    }
    if advertise.client_url.is_empty() {
        let url = derived_url("client", config.listen.client, settings)?;
        advertise.client_url = match config.tls_client.cert {
            Some(_) => url.replacen("http", "https", 1),
            None => url,
        };
    }
    if advertise.peer_url.is_empty() {
        advertise.peer_url = match own_entry {
            Some(own) => own.peer_url.clone(),
            None => derived_url("peer", config.listen.peer, settings)?,
        };
    }
    Ok(())
}

/// Builds an `http://` URL from a listen address. Fails for a wildcard address or port 0.
fn derived_url(side: &str, address: SocketAddr, settings: &Settings) -> Result<String, ConfigError> {
    if address.ip().to_canonical().is_unspecified() || address.port() == 0 {
        let message = format!(
            "listen.{side} = \"{address}\" cannot be advertised: set advertise.{side}_url (--advertise-{side}-url) to a reachable URL"
        );
        return Err(ConfigError::one(settings.origin(&format!("listen.{side}")), message).refusing());
    }
    Ok(format!("http://{address}"))
}

impl Default for Config {
    /// Returns the built-in defaults: a single member on loopback with its data in `./metcd-data`.
    ///
    /// # Panics
    /// Panics if a default in `keys.rs` is invalid. A test checks the defaults.
    fn default() -> Self {
        match load(&Sources::default()) {
            Ok(loaded) => loaded.config,
            Err(error) => panic!("built-in defaults: {error}"),
        }
    }
}
