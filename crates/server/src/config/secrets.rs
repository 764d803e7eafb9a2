//! Keeps the password of a connection string out of messages that quote a misplaced argument.

const HIDDEN: &str = "***";

/// Masks anything that looks like a password, in a URL or after `password=`. Errs on the side of masking too much.
pub(super) fn hide(text: &str) -> String {
    let text = hide_in_url(text).unwrap_or_else(|| text.to_owned());

    let mut shown = String::new();
    let mut rest = &*text;
    while let Some((before, after)) = rest.split_once("password") {
        shown = format!("{shown}{before}password");
        rest = after;

        if let Some(value) = after.trim_start().strip_prefix('=').map(str::trim_start) {
            shown = format!("{shown}={HIDDEN}");
            rest = skip_value(value);
        }
    }
    shown + rest
}

/// Applies [`hide`] to each of the messages.
pub(super) fn hide_in_all(messages: &[String]) -> Vec<String> {
    messages.iter().map(|message| hide(message)).collect()
}

/// Returns the text after its first word. A quoted word extends to the last quote.
fn skip_value(text: &str) -> &str {
    match text.strip_prefix('\'') {
        Some(quoted) => quoted.rsplit_once('\'').map_or("", |(_, rest)| rest),
        None => text.find(' ').map_or("", |end| &text[end..]),
    }
}

fn hide_in_url(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://")?;
    let (login, host) = rest.rsplit_once('@')?;
    let (user, _) = login.split_once(':')?;
    Some(format!("{scheme}://{user}:{HIDDEN}@{host}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_hidden_in_both_notations() {
        for (text, shown) in [
            (
                "postgres://u:a b@c@h:1/d is bad",
                "postgres://u:***@h:1/d is bad",
            ),
            (
                "host=h password=secret user=u",
                "host=h password=*** user=u",
            ),
            ("password='a b' user=u", "password=*** user=u"),
            (
                "password = password1 and a password",
                "password=*** and a password",
            ),
            ("password='a b", "password=***"),
            (
                "postgres://u@h:1/d?password=secret",
                "postgres://u@h:1/d?password=***",
            ),
            ("http://h:1 is bad", "http://h:1 is bad"),
        ] {
            assert_eq!(hide(text), shown);
        }
    }
}
