//! Finds the bearer token with which the CLI authenticates to a controller.

use std::fmt;
use std::path::PathBuf;

use secrecy::{ExposeSecret as _, SecretString};

use super::sessions;
use crate::error::CliError;
use crate::term::input;
use crate::text_file;

/// Returns the token that commands use, and the name of its source. A session of `slotkeeper login` takes precedence
/// over the configuration file, but not over a flag or a variable.
pub(super) fn read_token(
    source: Option<&TokenSource>,
    endpoints: &[String],
) -> Result<(Option<SecretString>, Option<String>), CliError> {
    if matches!(source, None | Some(TokenSource::ConfiguredFile(_)))
        && let Some(secret) = sessions::read(endpoints)
    {
        return Ok((Some(secret.into()), Some("`slotkeeper login`".to_owned())));
    }
    Ok((source.map(TokenSource::read).transpose()?, source.map(ToString::to_string)))
}

/// A file or a variable that holds a token.
#[derive(Clone, Debug)]
pub enum TokenSource {
    /// `--token-file`.
    GivenFile(PathBuf),
    /// `SLOTKEEPER_TOKEN`.
    Variable(SecretString),
    /// `token_file` in the configuration file. Only this source yields to a session.
    ConfiguredFile(PathBuf),
}

impl TokenSource {
    /// Returns the first source that is set, in the order of the variants.
    pub(super) fn select(given: Option<PathBuf>, configured: Option<PathBuf>) -> Option<Self> {
        let variable = std::env::var("SLOTKEEPER_TOKEN").ok().filter(|token| !token.is_empty());
        let variable = variable.map(|token| Self::Variable(token.into()));
        given.map(Self::GivenFile).or(variable).or(configured.map(Self::ConfiguredFile))
    }

    pub fn read(&self) -> Result<SecretString, CliError> {
        let text = match self {
            // A variable that `$(cat FILE)` has set begins with the file's byte order mark.
            Self::Variable(token) => text_file::decode(token.expose_secret().as_bytes())
                .map_err(|error| CliError::invalid(error.to_string()).context(self))?,
            Self::GivenFile(path) | Self::ConfiguredFile(path) => {
                input::ensure_private(path)?;
                input::read(&self.to_string())?
            }
        };
        let token = text.trim();
        if token.is_empty() || !token.chars().all(|c| c.is_ascii_graphic() && !matches!(c, '"' | '\'' | '=')) {
            return Err(CliError::invalid(format!(
                "{self}: expected exactly one token, without a name, quotes or other text"
            )));
        }
        Ok(token.into())
    }
}

impl fmt::Display for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Variable(_) => f.write_str("SLOTKEEPER_TOKEN"),
            Self::GivenFile(path) | Self::ConfiguredFile(path) => path.display().fmt(f),
        }
    }
}
