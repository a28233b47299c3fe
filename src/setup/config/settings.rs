//! The layers of the configuration, and the origin of each effective value.

use std::path::Path;

use super::error::ConfigError;
use super::keys::KEYS;
use super::kind::Kind;
use super::layer::{DEFAULT_ORIGIN, Layer};
use super::{Config, expand_home, member_of};

/// All layers, the defaults first.
pub(super) struct Settings(pub Vec<Layer>);

impl Settings {
    /// Expands `~` in the effective value of every key that is declared as a path.
    pub(crate) fn expand_paths(&mut self) -> Result<(), ConfigError> {
        for key in KEYS.iter().filter(|key| matches!(key.kind, Kind::File | Kind::Directory)) {
            let Some(setting) = self.0.iter_mut().rev().find_map(|layer| layer.get_mut(key.path)) else {
                continue;
            };
            let path = Path::new(setting.value.as_str().unwrap_or_default());
            // Earlier builds created a directory named `~`. Keep using it if it contains a member's data.
            if path.starts_with("~") && member_of(path).is_none() {
                let wrong = |why: String| ConfigError::one(&setting.origin, format!("{}: {why}", key.path));
                let expanded = expand_home(path).map_err(wrong)?.into_os_string().into_string();
                let expanded = expanded.map_err(|_| wrong("HOME is not UTF-8: use an absolute path".to_owned()))?;
                setting.value = expanded.into();
            }
        }
        Ok(())
    }

    /// Builds the configuration without derived defaults.
    pub(crate) fn build(&self) -> Result<Config, config::ConfigError> {
        let mut builder = config::Config::builder();
        for key in KEYS {
            // A section must exist even if none of its keys has a value.
            builder = builder.set_default(key.section, config::Map::<String, config::Value>::new())?;
        }
        let layers = self.0.iter().cloned();
        layers
            .fold(builder, |builder, layer| builder.add_source(layer))
            .build()?
            .try_deserialize()
    }

    /// Returns the origin of the effective value of `path`.
    pub(crate) fn origin(&self, path: &str) -> &str {
        let setting = self.0.iter().rev().find_map(|layer| layer.get(path));
        setting.map_or(DEFAULT_ORIGIN, |setting| &setting.origin)
    }

    /// Whether `path` was set explicitly.
    pub(crate) fn is_given(&self, path: &str) -> bool {
        self.origin(path) != DEFAULT_ORIGIN
    }
}
