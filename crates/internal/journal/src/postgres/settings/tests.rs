use super::*;

fn parse_with(text: &str, variables: &[(&str, &str)]) -> Result<PostgresSettings, SettingsError> {
    PostgresSettings::parse(text, &|name| {
        variables
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value.into())
    })
}

fn parse(text: &str) -> PostgresSettings {
    parse_with(text, &[]).unwrap_or_else(|error| panic!("{text}: {error}"))
}

#[test]
fn urls_and_pairs_mean_the_same() {
    let same = [
        (
            "postgres://u:p%40%2F@h:1/d",
            "user=u password=p@/ host=h port=1 dbname=d",
        ),
        (
            "postgresql://u:a@b@h\n",
            " user = u  password='a@b' host=h ",
        ),
        (
            "postgres://u@a,[::1]:2,[::2]/d?sslmode=require",
            "user=u host=a,::1,::2 port=,2, dbname=d sslmode=require",
        ),
        ("postgres://u@%2Ftmp/d", "user=u host=/tmp dbname=d"),
        (
            "postgres:///d?host=/tmp&user=u@x&ssl=true",
            "user=u@x host=/tmp dbname=d sslmode=require",
        ),
        (
            "postgres://u@h?password=a%20'b%5C&keepalives=1",
            r"user=u host=h password='a \'b\\'",
        ),
        (
            "postgres://u@h?password=p&search_path=a&options=-e",
            "user=u host=h password=p options='-e -c search_path=a'",
        ),
        (
            "postgres://u@h?host=i&options=-c%20a%3Db",
            r"user=u host=i options=-c\ a=b",
        ),
    ];

    for (url, pairs) in same {
        assert!(parse(url) == parse(pairs), "{url}");
    }

    assert_eq!(
        parse("postgres://u:p@a,[::1]:2/d").to_string(),
        "postgres://u@a:5432,[::1]:2/d"
    );
    assert_eq!(
        parse("user=u hostaddr=10.0.0.1,10.0.0.2 port=7").to_string(),
        "postgres://u@10.0.0.1:7,10.0.0.2:7/u"
    );
    assert_eq!(
        parse("user=u").hosts[0].socket().unwrap(),
        Path::new("/var/run/postgresql/.s.PGSQL.5432")
    );
}

#[test]
fn the_environment_provides_defaults() {
    let variables = [
        ("PGHOST", "other"),
        ("PGPORT", "7"),
        ("PGPASSWORD", "p"),
        ("PGSSLMODE", "require"),
    ];
    assert!(
        parse_with("postgres://u@h", &variables).unwrap()
            == parse("postgres://u:p@h:7?sslmode=require")
    );

    let error = parse_with("postgres://u@h", &[("PGSERVICE", "s")]).unwrap_err();
    assert!(error.to_string().contains("PGSERVICE"), "{error}");
}

#[test]
fn mistakes_are_named() {
    let mistakes = [
        ("mysql://u@h/d?a=b", "expected postgres://"),
        ("postgres://u:p@h?sslmdoe=require", "`sslmdoe`"),
        ("postgres://u@h?ssl_mode=require", "`ssl_mode`"),
        ("postgres://u@h?require_auth=md5", "`require_auth`"),
        ("postgres://u@h?sslmode=on", "verify-full"),
        (
            "postgres://u@h?sslmode=require&sslrootcert=system",
            "verify-full",
        ),
        ("postgres://u@h?target_session_attrs=standby", "read-write"),
        ("postgres://u@h?gssencmode=require", "`gssencmode`"),
        ("postgres://u@h:0", "`port`"),
        ("postgres://u@[::1", "IPv6"),
        ("postgres://u%00@h", "zero bytes"),
        ("user=u host=a,b,c port=1,2", "one for each host"),
        ("user=u host=a,b hostaddr=10.0.0.1", "for each host"),
        ("user=u connect_timeout=5s", "seconds"),
    ];

    for (text, expected) in mistakes {
        let error = parse_with(text, &[]).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn no_part_of_a_password_is_shown() {
    let separators = [
        "", "@", ":", "/", "?", "#", "%", "&", "=", " ", "'", "\\", ",", ";", "[", "/?",
    ];
    let forms = [
        "postgres://u:PASSWORD@h/d",
        "postgres://u:1PASSWORD@h/d",
        "postgres://u%3APASSWORD@h/d",
        "postgres://u@h/d?password=PASSWORD",
        "postgres://u@h/d&password=PASSWORD",
        "postgres:/u:PASSWORD@h/d",
        "user=u password=PASSWORD host=h",
        "user=u;password=PASSWORD",
        "user=u sslpassword=PASSWORD",
        "user=u dbname=postgres://u:PASSWORD@h",
    ];

    for form in forms {
        for first in separators {
            for second in separators {
                let text = form.replace("PASSWORD", &format!("{first}xyz{second}xyz=xyz"));
                let result = parse_with(&text, &[]);
                let shown = format!(
                    "{result:?} {}",
                    result
                        .as_ref()
                        .map_or_else(ToString::to_string, ToString::to_string)
                );
                assert!(!shown.contains("xyz"), "{text}: {shown}");
            }
        }
    }
}

#[test]
fn the_first_matching_line_of_the_password_file_counts() {
    let home = tempfile::tempdir().unwrap();
    let variables = [("HOME", home.path().to_str().unwrap())];
    let passwords = |text: &str| {
        let settings = parse_with(text, &variables).unwrap();
        settings
            .hosts
            .iter()
            .map(|host| settings.password(host).unwrap().unwrap_or_default())
            .collect::<Vec<_>>()
    };

    assert_eq!(passwords("postgres://u@a"), [""]);

    let lines = [
        "#a:*:*:*:comment",
        "a:1:*:*:port",
        r"a:*:u:u:one\:\\",
        r"\:\:1:*:*:*:two",
        "localhost:*:*:u:three",
    ];
    std::fs::write(home.path().join(".pgpass"), lines.join("\r\n")).unwrap();

    assert_eq!(
        passwords("postgres://u@a,[::1],b,"),
        [r"one:\", "two", "", "three"]
    );
    assert_eq!(passwords("postgres://u:own@a"), ["own"]);

    let marked = "\u{feff}a:*:*:*:first\r\n*:*:*:*:other\r\n";
    let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let latin1_comment = b"# caf\xe9\na:*:*:*:first".to_vec();
    for content in [marked.into(), utf16, latin1_comment] {
        std::fs::write::<_, Vec<u8>>(home.path().join(".pgpass"), content).unwrap();
        assert_eq!(passwords("postgres://u@a"), ["first"]);
    }
}

#[test]
fn files_that_are_named_must_exist() {
    for keyword in ["passfile", "sslrootcert", "sslcert"] {
        let error = parse(&format!("postgres://u@h?{keyword}=/no/such/file"))
            .check_files()
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(keyword) && error.contains("/no/such/file"),
            "{error}"
        );
    }

    let error = parse("postgres://u@h?sslmode=verify-ca")
        .check_files()
        .unwrap_err();
    assert!(error.to_string().contains("sslrootcert"), "{error}");
}
