//! libpq's password file, with lines of `host:port:database:user:password`.

use std::os::unix::fs::PermissionsExt as _;

use super::Settings;

/// Like libpq, this ignores a file that is missing or that other users can access.
pub fn from_file(settings: &Settings, host: &str, port: u16) -> Option<String> {
    let path = super::file(settings, "passfile", ".pgpass")?;
    let metadata = path.metadata().ok()?;
    if !metadata.is_file() || metadata.permissions().mode() & 0o077 != 0 {
        tracing::warn!(path = %path.display(), "ignoring the password file; it must be a file with mode 0600");
        return None;
    }
    let text = std::fs::read_to_string(path).ok()?;
    let user = settings.get("user").unwrap_or_default();
    let of = |host| find(&text, [host, &port.to_string(), settings.get("dbname").unwrap_or(user), user]);
    of(host).or_else(|| of("localhost").filter(|_| ["/tmp", "/var/run/postgresql"].contains(&host)))
}

pub fn find(text: &str, wanted: [&str; 4]) -> Option<String> {
    text.lines().filter(|line| !line.starts_with('#')).find_map(|line| {
        let mut rest = line.chars();
        for expected in wanted {
            let is_wildcard = rest.as_str().starts_with("*:");
            if field(&mut rest) != expected && !is_wildcard {
                return None;
            }
        }
        Some(field(&mut rest))
    })
}

fn field(rest: &mut std::str::Chars<'_>) -> String {
    let next = || match rest.next()? {
        ':' => None,
        '\\' => rest.next().or(Some('\\')),
        character => Some(character),
    };
    std::iter::from_fn(next).collect()
}
