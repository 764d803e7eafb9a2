//! Decides which unknown names prevent the start.
//!
//! etcd ignores unknown variables and keys, and other programs set variables with our prefixes, so most unknown names
//! only cause a warning. But a name that was meant for one of Stentor's own settings is no leftover from etcd, and
//! ignoring it could turn off TLS, logins or backups.
//!
//! The names here are spelled like flags: in lower case, and with dashes.

use super::flags::{self, Flag};

/// Similarity, from 0 to 1, from which a name counts as a misspelling of another: one wrong letter in four.
const MIN_SIMILARITY: f64 = 0.75;

/// Words which show that a variable was meant to protect the server or its data, whatever else its name contains.
const PROTECTING_WORDS: &[&str] = &[
    "audit",
    "auth",
    "authentication",
    "backup",
    "ca",
    "cacert",
    "cert",
    "certificate",
    "config",
    "crl",
    "journal",
    "jwt",
    "mtls",
    "pass",
    "passwd",
    "password",
    "snapshot",
    "ssl",
    "tls",
];

/// Returns whether a name equals another, or looks like a typo of it.
pub(super) fn resembles(name: &str, meant: &str) -> bool {
    strsim::normalized_damerau_levenshtein(name, meant) >= MIN_SIMILARITY
}

/// Returns whether a key of the configuration file was meant for one of Stentor's own settings.
pub(super) fn is_own_key(key: &str) -> bool {
    let key = key.to_ascii_lowercase().replace('_', "-");
    key.starts_with("stentor-")
        || key.starts_with("cert-dir")
        || key.contains("root-pass")
        || flags::all().any(|flag| flag.is_own() && resembles(&key, flag.name))
}

/// Returns whether an unknown `STENTOR_` variable with this name after its prefix was meant for a setting.
pub(super) fn is_meant_as_setting(name: &str) -> bool {
    // The project's own tests pass these on to the servers that they start.
    if name.starts_with("test-") {
        return false;
    }

    name.split('-').any(is_protecting_word) || flags::all().any(|flag| resembles(name, flag.name))
}

fn is_protecting_word(word: &str) -> bool {
    let singular = word.strip_suffix('s').unwrap_or(word);

    // Short words differ from unrelated ones in a single letter, so they must match exactly.
    PROTECTING_WORDS.iter().any(|&known| {
        known == word || known == singular || (known.len() > 5 && resembles(word, known))
    })
}

/// Returns whether Kubernetes sets a variable with this name for a Service, such as `auth-service-host` or
/// `port-2379-tcp`. The name of the Service comes first, and can be anything.
pub(super) fn is_of_kubernetes_service(name: &str) -> bool {
    name.ends_with("service-host") || name.split('-').any(|word| word == "port")
}

/// Returns the flag for which a variable was meant, if only its prefix is wrong, as in `STENTRO_CERT_DIR`.
pub(super) fn flag_behind_wrong_prefix(variable: &str) -> Option<Flag> {
    let name = variable.to_ascii_lowercase().replace('_', "-");
    let (prefix, rest) = name.split_once('-')?;
    let flag = flags::find(rest).filter(Flag::is_own)?;

    let is_meant = match prefix {
        // Scripts around etcd have their own uses for names such as `ETCD_CERT_DIR`, but not for this one.
        "etcd" => flag == flags::INITIAL_ROOT_PASSWORD_FILE.untyped(),
        // A script may number its servers.
        _ if prefix.ends_with(|last: char| last.is_ascii_digit()) => false,
        _ => strsim::damerau_levenshtein(prefix, "stentor") <= 1,
    };
    is_meant.then_some(flag)
}
