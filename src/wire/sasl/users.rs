//! [`Users`], and the format of a users file.

use std::fmt;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::credential::Credential;
use super::mechanism::ScramHash;
use crate::error::{Error, Result};
use crate::util::collections::SortedMap;
use crate::util::random::secure_bytes;

const HEADER: &str = "taffrail-users-v1 ";
const BYTE_ORDER_MARK: char = '\u{feff}';
const MAX_NAME_BYTES: usize = 255;

/// The users who may log in to a [server](crate::wire::ServerBuilder::users), with salted hashes of their passwords.
///
/// Create them once, and give every node the [encoded](Self::encode) text. The command `taffrail users` edits files in
/// the same format.
///
/// ```
/// use taffrail::wire::Users;
///
/// let mut users = Users::new();
/// users.set_password("ann", "a-long-random-password")?;
/// let text = users.encode();
///
/// let users: Users = text.parse()?;
/// assert!(users.names().eq(["ann"]));
/// # Ok::<(), taffrail::Error>(())
/// ```
#[derive(Clone)]
pub struct Users {
    /// The key for the salts of unknown users. It is stored, so that they are the same on all nodes and after restarts.
    /// Deriving it from a credential would let anyone test guesses of that password offline.
    secret: [u8; 32],
    credentials: SortedMap<String, Vec<Credential>>,
}

impl Users {
    /// Creates an empty set of users.
    #[must_use]
    pub fn new() -> Self {
        Self { secret: secure_bytes(), credentials: SortedMap::new() }
    }

    /// Adds a user, or changes a password. The hashes use Kafka's default of 4,096 iterations, which is too few to
    /// protect a weak password.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the name is empty, exceeds 255 bytes or has a control character, or if the
    /// password is empty or has a NUL character. A name must not start with `#` or end with a space either, because it
    /// could not be read back from the [encoded](Self::encode) text.
    pub fn set_password(&mut self, name: &str, password: &str) -> Result<()> {
        check_name(name).map_err(invalid)?;
        if is_comment(name) || name.ends_with(char::is_whitespace) {
            return Err(invalid("a user name must not start with # or end with a space"));
        }
        if password.is_empty() || password.contains('\0') {
            return Err(invalid("a password must not be empty or have a NUL character"));
        }
        let credentials = ScramHash::ALL.map(|hash| Credential::from_password(hash, password));
        self.credentials.insert(name.to_owned(), credentials.into());
        Ok(())
    }

    /// Removes a user. Returns `false` if there is none with this name.
    pub fn remove(&mut self, name: &str) -> bool {
        self.credentials.remove(name).is_some()
    }

    /// Returns the names in ascending order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.credentials.keys().map(String::as_str)
    }

    /// Returns the text that [`str::parse`] reads. After a header, each line has a credential in the format of RFC 5803,
    /// a space and a name.
    ///
    /// Keep it private. It has no passwords, but allows testing guesses offline.
    #[must_use]
    pub fn encode(&self) -> String {
        let mut lines = vec![format!("{HEADER}{}\n", BASE64_STANDARD.encode(self.secret))];
        for (name, credentials) in &self.credentials {
            for credential in credentials {
                lines.push(format!("{} {name}\n", credential.encode()));
            }
        }
        lines.concat()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&[Credential]> {
        self.credentials.get(name).map(Vec::as_slice)
    }

    pub(super) fn mock_credential(&self, name: &str, hash: ScramHash) -> Credential {
        Credential::mock(hash, &self.secret, name)
    }
}

impl Default for Users {
    fn default() -> Self {
        Self::new()
    }
}

impl FromStr for Users {
    type Err = Error;

    /// Parses the output of [`Users::encode`]. Returns [`Error::InvalidConfig`] with the number of an invalid line, but
    /// never with its secrets.
    ///
    /// Ignores a byte order mark, blank lines, the spaces around a line, and lines that start with `#`. A name that starts
    /// with `#` is a comment too, and not a user.
    fn from_str(text: &str) -> Result<Self> {
        let lines = (1_u64..).zip(text.trim_start_matches(BYTE_ORDER_MARK).lines().map(str::trim));
        let mut lines = lines.filter(|(_, line)| !line.is_empty() && !is_comment(line));
        let (number, header) = lines.next().unwrap_or((1, ""));
        let Some(secret) = parse_header(header) else {
            return Err(invalid(format!("line {number} is not the header of a users file")));
        };
        let mut users = Self { secret, credentials: SortedMap::new() };
        for (number, line) in lines {
            let Some((name, credential)) = parse_line(line) else {
                return Err(invalid(format!("line {number} is not a salted credential and a name")));
            };
            if is_comment(name) {
                continue;
            }
            let credentials = users.credentials.entry(name.to_owned()).or_default();
            if credentials.iter().any(|other| other.hash == credential.hash) {
                return Err(invalid(format!("line {number} repeats the user {name}")));
            }
            credentials.push(credential);
        }
        Ok(users)
    }
}

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.names()).finish()
    }
}

pub(crate) fn check_name(name: &str) -> std::result::Result<(), String> {
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || name.contains(char::is_control) {
        return Err(format!("a user name must have 1 to {MAX_NAME_BYTES} bytes and no control characters"));
    }
    Ok(())
}

fn is_comment(text: &str) -> bool {
    text.trim_start_matches(BYTE_ORDER_MARK).trim_start().starts_with('#')
}

fn parse_header(line: &str) -> Option<[u8; 32]> {
    let secret = BASE64_STANDARD.decode(line.strip_prefix(HEADER)?).ok()?;
    secret.try_into().ok()
}

fn parse_line(line: &str) -> Option<(&str, Credential)> {
    let (credential, name) = line.split_once(' ')?;
    check_name(name).ok()?;
    Some((name, Credential::parse(credential)?))
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::InvalidConfig { setting: "users", reason: reason.into() }
}
