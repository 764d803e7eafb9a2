use std::path::{Path, PathBuf};

use axum::body::{Body, Bytes, to_bytes};
use flate2::read::GzDecoder;
use http::Request;
use http::header::LOCATION;
use tower::ServiceExt as _;

use super::*;

async fn fetch(settings: ConsoleConfig, request: http::request::Builder) -> http::Response<Bytes> {
    let response = router(settings)
        .oneshot(request.body(Body::empty()).unwrap())
        .await
        .unwrap();
    let (parts, body) = response.into_parts();
    http::Response::from_parts(parts, to_bytes(body, usize::MAX).await.unwrap())
}

async fn fetch_path(path: &str) -> http::Response<Bytes> {
    fetch(ConsoleConfig::default(), Request::get(path)).await
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                files_below(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

#[tokio::test]
async fn every_file_of_the_directory_is_served() {
    // Cargo runs tests in the directory of their package.
    for file in files_below(Path::new("console/ui")) {
        let response = fetch_path(
            file.to_str()
                .unwrap()
                .trim_start_matches("console")
                .trim_end_matches("index.html"),
        )
        .await;
        assert_eq!(
            response.status(),
            StatusCode::OK,
            "add {} to files.rs",
            file.display()
        );
        assert!(
            *response.body() == std::fs::read(&file).unwrap(),
            "{} differs",
            file.display()
        );
        assert_eq!(response.headers()[CONTENT_SECURITY_POLICY], POLICY);
        assert_eq!(response.headers()[X_CONTENT_TYPE_OPTIONS], "nosniff");
    }
    assert_eq!(
        fetch_path("/ui/../Cargo.toml").await.status(),
        StatusCode::NOT_FOUND
    );
}

#[tokio::test]
async fn the_page_has_a_strict_policy() {
    assert_eq!(fetch_path("/ui").await.headers()[LOCATION], "ui/");
    let page = fetch_path("/ui/").await;
    assert_eq!(page.headers()[CONTENT_TYPE], "text/html; charset=utf-8");
    let policy = page.headers()[CONTENT_SECURITY_POLICY].to_str().unwrap();
    assert!(policy.starts_with("default-src 'none';") && policy.contains("frame-ancestors 'none'"));
    assert!(!policy.contains("unsafe"));
}

#[tokio::test]
async fn a_file_is_sent_again_only_if_it_has_changed() {
    let first = fetch_path("/ui/settings.json").await;
    assert_eq!(first.body(), r#"{"is_writable":false}"#);
    let again = || Request::get("/ui/settings.json").header(IF_NONE_MATCH, &first.headers()[ETAG]);

    let unchanged = fetch(ConsoleConfig::default(), again()).await;
    assert_eq!(
        (unchanged.status(), unchanged.body().len()),
        (StatusCode::NOT_MODIFIED, 0)
    );
    let changed = fetch(ConsoleConfig { is_writable: true }, again()).await;
    assert_eq!(changed.body(), r#"{"is_writable":true}"#);
}

/// Counts all files, including those that only the editor loads.
#[tokio::test]
async fn the_page_is_smaller_than_200_kb_when_compressed() {
    let mut total = 0;
    for (name, content) in files::FILES {
        let request = Request::get(format!("/ui/{name}").trim_end_matches("index.html"));
        let response = fetch(
            ConsoleConfig::default(),
            request.header(ACCEPT_ENCODING, "gzip, deflate, br, zstd"),
        )
        .await;
        assert_eq!(response.headers()[CONTENT_ENCODING], "gzip");
        let text = std::io::read_to_string(GzDecoder::new(&response.body()[..])).unwrap();
        assert!(text.as_bytes() == *content, "{name} differs");
        total += response.body().len();
    }
    assert!(total < 200_000, "{total} bytes");
}

#[tokio::test]
async fn only_clients_that_accept_gzip_get_it() {
    let plain = fetch_path("/ui/").await;
    for (accepted, is_compressed) in [
        ("br, GZIP; q=0.5", true),
        ("gzip;q=0.0", false),
        ("br", false),
        ("", false),
    ] {
        let response = fetch(
            ConsoleConfig::default(),
            Request::get("/ui/").header(ACCEPT_ENCODING, accepted),
        )
        .await;
        assert_eq!(
            response.headers().contains_key(CONTENT_ENCODING),
            is_compressed,
            "{accepted}"
        );
        assert_eq!(
            response.headers()[ETAG] != plain.headers()[ETAG],
            is_compressed,
            "{accepted}"
        );
        assert_eq!(response.headers()[VARY], "accept-encoding");
    }
}
