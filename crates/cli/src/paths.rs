//! Resolves the paths that no shell has expanded: those in configuration files, in variables, and after `--flag=`.

use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};

/// Returns the place that `path` means in the configuration file `file`, whatever the current directory is. A relative
/// path starts at the directory of the file, and `~` is the home directory.
///
/// # Errors
/// Fails for a path that starts with `~USER` or a variable, and if there is no home or current directory.
pub fn resolve(path: &Path, file: &Path) -> Result<PathBuf, String> {
    // Parsers refuse an empty path, which would otherwise become the directory.
    if path.as_os_str().is_empty() {
        return Ok(PathBuf::new());
    }
    let path = file.parent().unwrap_or(file).join(expand_home(path)?);
    std::path::absolute(&path).map_err(|error| format!("{}: {error}", path.display()))
}

/// Applies [`resolve`] to each of `paths`.
///
/// # Errors
/// Fails as [`resolve`] does.
pub fn resolve_all<'a>(paths: impl IntoIterator<Item = &'a mut PathBuf>, file: &Path) -> Result<(), String> {
    for path in paths {
        *path = resolve(path, file)?;
    }
    Ok(())
}

/// Returns the parser for a flag that names a directory to create, which must not become one named `~`.
#[must_use]
pub fn directory_parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| {
        // A directory of that very name can hold state, which a start elsewhere would leave behind.
        if path.starts_with("~") && path.exists() {
            let path = path.display();
            return Err(format!(
                "~ is the home directory, but ./{path} exists; write ./{path} to use it, or move it home"
            ));
        }
        expand_home(&path)
    })
}

fn expand_home(path: &Path) -> Result<PathBuf, String> {
    let refuse = |reason: &str| format!("{}: {reason}; write the full path", path.display());
    if let Ok(rest) = path.strip_prefix("~") {
        let home = std::env::home_dir().filter(|home| home.is_absolute());
        return home.map(|home| home.join(rest)).ok_or_else(|| refuse("there is no home directory"));
    }
    if path.to_string_lossy().starts_with(['~', '$']) {
        return Err(refuse("variables and ~USER are not expanded"));
    }
    Ok(path.to_owned())
}
