//! What a server has said about a failed request.
//!
//! The features of `object_store` that `cloud` enables have no accessors for a response, so it is parsed from the text
//! of an error. A response can echo signatures, tokens and key ids, and has details that differ between attempts. Only
//! the status, the code and the first line of the message are therefore kept.

use std::fmt;

const MAX_CODE_LEN: usize = 48;
const MAX_MESSAGE_CHARS: usize = 400;
/// The length of an access key id of AWS, which is the shortest credential that a request has.
const MIN_CREDENTIAL_LEN: usize = 20;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Response {
    pub(super) status: Option<u16>,
    /// The provider's code, such as `SlowDown`.
    pub(super) code: Option<String>,
    pub(super) message: Option<String>,
}

impl Response {
    /// Parses the innermost cause of an error. Returns `None` if that is not a response.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if let Some(rest) = text.strip_prefix("Server returned non-2xx status code: ") {
            let (status, body) = rest.split_once(": ")?;
            return Some(Self { status: parse_status(status), ..Self::from_body(body) });
        }
        if let Some(body) = text.strip_prefix("Server returned error response: ") {
            return Some(Self::from_body(body));
        }
        // The rest is about one key of a bulk deletion: first in GCS, and then in S3 or Azure.
        let (subject, answer) = text.split_once(": ")?;
        if subject.starts_with("Bulk delete failed for ") {
            let (status, message) = answer.split_once(' ')?;
            return Some(Self { status: parse_status(status), code: None, message: clean_message(message) });
        }
        let (message, code) = answer.strip_suffix(')')?.rsplit_once("(code: ")?;
        Some(Self { status: parse_status(code), code: clean_code(code), message: clean_message(message) })
    }

    /// The stores answer in XML, and the sources of credentials also in JSON or plain text.
    fn from_body(body: &str) -> Self {
        let (code, message) = if body.trim_start().starts_with('{') {
            (
                json_string(body, &["error", "code", "Code"]),
                json_string(body, &["error_description", "message", "Message"]),
            )
        } else if body.contains('<') {
            (xml_text(body, "Code"), xml_text(body, "Message"))
        } else {
            (None, Some(body.to_owned()))
        };
        Self {
            status: None,
            code: code.as_deref().and_then(clean_code),
            message: message.as_deref().and_then(clean_message),
        }
    }

    pub(super) fn has_code(&self, codes: &[&str]) -> bool {
        self.code.as_deref().is_some_and(|code| codes.contains(&code))
    }

    pub(super) fn code_contains(&self, parts: &[&str]) -> bool {
        self.code.as_ref().is_some_and(|code| parts.iter().any(|part| code.contains(part)))
    }

    /// Returns whether the response has no code, but a message with one of `phrases`.
    pub(super) fn only_says(&self, phrases: &[&str]) -> bool {
        let has_phrase = |message: &String| phrases.iter().any(|phrase| message.contains(phrase));
        self.code.is_none() && self.message.as_ref().is_some_and(has_phrase)
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.status, &self.code) {
            (Some(status), Some(code)) => write!(f, "HTTP status {status} ({code})")?,
            (Some(status), None) => write!(f, "HTTP status {status}")?,
            (None, Some(code)) => write!(f, "error code {code}")?,
            (None, None) => f.write_str("the store refused the request")?,
        }
        match &self.message {
            Some(message) => write!(f, ": {message}"),
            None => Ok(()),
        }
    }
}

fn parse_status(text: &str) -> Option<u16> {
    text.split(' ').next()?.parse().ok()
}

fn clean_code(code: &str) -> Option<String> {
    let is_name = code.starts_with(|c: char| c.is_ascii_alphabetic())
        && code.chars().all(|c| c.is_ascii_alphanumeric() || c == '.' || c == '_');
    if is_name && code.len() <= MAX_CODE_LEN && !may_be_credential(code) { Some(code.to_owned()) } else { None }
}

/// Returns the first line of a message, without possible credentials, and with its control characters escaped.
fn clean_message(message: &str) -> Option<String> {
    let line = message.trim().lines().next()?;
    // Microsoft's token service appends the ids of the request.
    let line = line.split_once("Trace ID:").map_or(line, |(before, _)| before);
    let words: Vec<_> =
        line.split_whitespace().map(|word| if may_be_credential(word) { "..." } else { word }).collect();
    // A single word is no explanation, and may be an echo of the request.
    if words.len() < 2 {
        return None;
    }
    let mut cleaned = String::new();
    for character in words.join(" ").chars().take(MAX_MESSAGE_CHARS) {
        if matches!(character, '\'' | '"') {
            cleaned.push(character);
        } else {
            cleaned.extend(character.escape_debug());
        }
    }
    Some(cleaned)
}

/// Returns whether `word` is a URL or a parameter, or has a long run of characters that is not a name in camel case.
fn may_be_credential(word: &str) -> bool {
    // A run counts as a name if it has no digits, and at least two thirds of it are lowercase letters.
    let is_name = |run: &str| {
        let lowercase = run.chars().filter(char::is_ascii_lowercase).count();
        !run.contains(|c: char| c.is_ascii_digit()) && lowercase * 3 >= run.len() * 2
    };
    // These characters occur inside secrets, so they normally do not end a run. They do in an Amazon Resource Name,
    // which would otherwise look like one long secret.
    let joiners = if word.contains("arn:") { "" } else { "/+-_~" };
    let mut runs = word.split(|c: char| !c.is_ascii_alphanumeric() && !joiners.contains(c));
    word.contains('=') || word.contains("://") || runs.any(|run| run.len() >= MIN_CREDENTIAL_LEN && !is_name(run))
}

fn xml_text(body: &str, element: &str) -> Option<String> {
    const ENTITIES: [(&str, &str); 7] = [
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&amp;", "&"),
    ];
    let (_, rest) = body.split_once(&format!("<{element}>"))?;
    let (text, _) = rest.split_once('<')?;
    Some(ENTITIES.iter().fold(text.to_owned(), |text, (entity, character)| text.replace(entity, character)))
}

/// Returns the value of the first of `fields` that is a string, up to its first escaped line break.
fn json_string(body: &str, fields: &[&str]) -> Option<String> {
    let rest = fields.iter().find_map(|field| {
        let (_, rest) = body.split_once(&format!("\"{field}\""))?;
        rest.trim_start().strip_prefix(':')?.trim_start().strip_prefix('"')
    })?;
    let rest = rest.replace("\\\"", "'").replace("\\/", "/");
    rest.split(['"', '\\']).next().map(str::to_owned)
}
