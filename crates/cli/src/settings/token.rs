//! Finds the bearer token with which the CLI authenticates to a controller.

use std::fmt;
use std::path::PathBuf;

use secrecy::SecretString;

use super::sessions;
use crate::error::CliError;
use crate::term::input;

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
        let path = match self {
            Self::Variable(token) => return Ok(token.clone()),
            Self::GivenFile(path) | Self::ConfiguredFile(path) => path,
        };
        input::ensure_private(path)?;
        let text = String::from_utf8(input::read(&self.to_string())?)
            .map_err(|_| CliError::invalid(format!("{self}: not UTF-8")))?;
        let token = text.trim();
        if token.is_empty() || token.chars().any(|c| c.is_whitespace() || c.is_control()) {
            return Err(CliError::invalid(format!("{self}: expected exactly one token")));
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
