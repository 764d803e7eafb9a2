//! Requests of web pages. The console's tests send them from a real browser.

use stentor_proto::etcdserverpb::PutRequest;

use super::http::Response;
use crate::harness::TestMember;

const PUT: &str = r#"{"key":"YQ=="}"#;
const LOCAL: (&str, &str) = ("Host", "127.0.0.1:2379");

#[tokio::test(start_paused = true)]
async fn pages_of_other_origins_are_refused() {
    for flags in [&[][..], &["--cors=http://a.example"]] {
        let server = TestMember::start(flags).await;
        let before = server.revision();

        for page in [
            ("Origin", "http://evil.example"),
            ("Origin", "null"),
            ("Sec-Fetch-Site", "cross-site"),
        ] {
            for request in [
                "POST /v3/kv/put",
                "OPTIONS /v3/kv/put",
                "GET /watch?key=a",
                "GET /metrics",
            ] {
                let response = Response::to(&server, request, &[LOCAL, page], PUT).await;
                assert_eq!(response.status, 403, "{request} with {page:?}");
            }

            let upgrade = [
                LOCAL,
                page,
                ("Upgrade", "websocket"),
                ("Sec-WebSocket-Key", "a"),
            ];
            assert_eq!(
                Response::to(&server, "GET /v3/watch", &upgrade, "")
                    .await
                    .status,
                403,
                "{page:?}"
            );

            let mut call = tonic::Request::new(PutRequest {
                key: "a".into(),
                ..PutRequest::default()
            });
            let name: tonic::metadata::AsciiMetadataKey = page.0.parse().unwrap();
            call.metadata_mut().insert(name, page.1.parse().unwrap());
            server.kv().put(call).await.unwrap_err();
        }

        assert_eq!(server.revision(), before);
        server.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn cors_lets_other_origins_read_responses() {
    for (flag, origin, reader) in [
        ("--cors=", "http://127.0.0.1:2379", None),
        (
            "--cors=http://a.example:80",
            "http://a.example",
            Some("http://a.example"),
        ),
        ("--cors=*", "http://a.example", Some("*")),
    ] {
        let server = TestMember::start(&[flag]).await;
        for request in ["POST /v3/kv/put", "OPTIONS /v3/kv/put", "OPTIONS *"] {
            let response = Response::to(&server, request, &[LOCAL, ("Origin", origin)], PUT).await;

            let allowed = response
                .headers
                .get("access-control-allow-origin")
                .map(String::as_str);
            assert_eq!(
                (response.status, allowed),
                (200, reader),
                "{request} with {flag}"
            );
        }
        server.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_browsers_must_use_an_advertised_name() {
    let server = TestMember::start(&["--advertise-client-urls=http://db.example:2379"]).await;
    server.put("a", "").await;

    for (host, for_browsers) in [
        ("db.example:2379", 200),
        ("localhost:2379", 200),
        ("other.example:2379", 421),
    ] {
        let origin = format!("http://{host}");
        for (request, of_browser) in [
            ("POST /v3/kv/put", ("Origin", &origin[..])),
            ("GET /watch?key=a&rev=1", ("Accept-Language", "en")),
        ] {
            let of_curl = ("User-Agent", "curl/8.5.0");
            for (header, expected) in [(of_curl, 200), (of_browser, for_browsers)] {
                let response = Response::to(&server, request, &[("Host", host), header], PUT).await;
                assert_eq!(response.status, expected, "{request} at {host}");
            }
        }
    }
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn websocket_libraries_may_use_any_name() {
    let server = TestMember::start(&[]).await;

    // The handshake of Python's websocket-client.
    let handshake = [
        ("Host", "service:2379"),
        ("Origin", "http://service:2379"),
        ("Upgrade", "websocket"),
        ("Connection", "Upgrade"),
        ("Sec-WebSocket-Key", "a"),
    ];
    assert_eq!(
        Response::to(&server, "GET /v3/watch", &handshake, "")
            .await
            .status,
        101
    );

    for of_browser in [
        ("Pragma", "no-cache"),
        ("Accept-Language", "en"),
        ("User-Agent", "(KHTML, like Gecko)"),
    ] {
        let handshake = [&handshake[..], &[of_browser]].concat();
        assert_eq!(
            Response::to(&server, "GET /v3/watch", &handshake, "")
                .await
                .status,
            421,
            "{of_browser:?}"
        );
    }
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_root_leads_to_the_console_if_there_is_one() {
    for (flag, expected) in [
        ("--ui=true", (307, Some("ui/"))),
        ("--ui=false", (404, None)),
    ] {
        let server = TestMember::start(&[flag]).await;
        let response = Response::to(&server, "GET /", &[LOCAL], "").await;
        assert_eq!(
            (
                response.status,
                response.headers.get("location").map(String::as_str)
            ),
            expected
        );
        server.stop().await;
    }
}
