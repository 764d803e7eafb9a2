//! RangeStream method.

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tonic::{Code, Status};

use crate::harness::{TestMember, compact, compact_at, delete, prefixed, put, refused};

async fn chunks(server: &TestMember, request: RangeRequest) -> Result<Vec<RangeResponse>, Status> {
    let mut stream = server.kv().range_stream(request).await?.into_inner();
    let mut chunks = Vec::new();
    while let Some(chunk) = stream.message().await? {
        chunks.push(chunk.range_response.unwrap());
    }
    Ok(chunks)
}

/// Checks that the chunks together equal the response of Range, and that only the last one has fields besides pairs.
async fn is_the_range(server: &TestMember, request: RangeRequest) -> Vec<RangeResponse> {
    let whole = server
        .kv()
        .range(request.clone())
        .await
        .unwrap()
        .into_inner();
    let chunks = chunks(server, request.clone()).await.unwrap();

    let (last, others) = chunks.split_last().expect("at least one chunk");
    for chunk in others {
        assert!(!chunk.kvs.is_empty());
        assert_eq!((chunk.header, chunk.more, chunk.count), (None, false, 0));
    }
    assert_eq!(
        (last.header, last.more, last.count),
        (whole.header, whole.more, whole.count),
        "{request:?}"
    );

    let pairs: Vec<_> = chunks.iter().flat_map(|chunk| chunk.kvs.clone()).collect();
    assert_eq!(pairs, whole.kvs, "{request:?}");
    chunks
}

fn sizes(chunks: &[RangeResponse]) -> Vec<usize> {
    chunks.iter().map(|c| c.kvs.len()).collect()
}

#[tokio::test(start_paused = true)]
async fn streamed_chunks_equal_the_range() {
    let server = TestMember::start(&[]).await;
    for n in 0..300 {
        server.put(&format!("k/{n:03}"), vec![b'v'; n]).await;
    }

    let all = prefixed("k/");
    let first = is_the_range(&server, all.clone()).await;
    assert_eq!(sizes(&first)[..3], [10, 20, 40], "small ones first");

    for limit in [0, 1, 9, 10, 11, 30, 299, 300, 301, -5] {
        let limited = RangeRequest {
            limit,
            ..all.clone()
        };
        is_the_range(&server, limited).await;
    }

    // The header contains the latest revision even if the request specifies an older one.
    let old = RangeRequest {
        revision: 100,
        limit: 20,
        ..all.clone()
    };
    let pinned = is_the_range(&server, old).await;
    assert_eq!(pinned.last().unwrap().header.unwrap().revision, 301);

    for request in [
        RangeRequest {
            keys_only: true,
            ..all.clone()
        },
        RangeRequest {
            count_only: true,
            ..all.clone()
        },
        RangeRequest {
            count_only: true,
            limit: 3,
            ..all.clone()
        },
        RangeRequest {
            serializable: true,
            ..all.clone()
        },
        RangeRequest {
            sort_order: SortOrder::Ascend.into(),
            ..all.clone()
        },
        prefixed("none"),
        RangeRequest {
            range_end: "".into(),
            key: "k/007".into(),
            ..RangeRequest::default()
        },
        RangeRequest {
            range_end: vec![0].into(),
            key: "k/290".into(),
            ..RangeRequest::default()
        },
    ] {
        is_the_range(&server, request).await;
    }

    assert_eq!(sizes(&is_the_range(&server, prefixed("none")).await), [0]);
    let count_only = RangeRequest {
        count_only: true,
        ..all
    };
    assert_eq!(sizes(&is_the_range(&server, count_only).await), [0]);
}

fn pair_bytes(chunk: &RangeResponse) -> usize {
    chunk
        .kvs
        .iter()
        .map(|p| p.key.len() + p.value.len())
        .sum::<usize>()
}

/// Chunks grow up to the maximum size of a request, and shrink when pairs are large.
#[tokio::test(start_paused = true)]
async fn chunks_grow_and_shrink_with_the_pairs() {
    let server = TestMember::start(&["--max-request-bytes=40000"]).await;
    for n in 0..400 {
        server.put(&format!("k/a{n:03}"), vec![b'v'; 100]).await;
    }
    for n in 0..30 {
        server.put(&format!("k/b{n:03}"), vec![b'v'; 30_000]).await;
    }

    let chunks = is_the_range(&server, prefixed("k/")).await;
    let largest_of_small = chunks
        .iter()
        .filter(|c| c.kvs.iter().all(|p| p.value.len() == 100))
        .map(pair_bytes)
        .max();
    assert!(
        (15_000..80_000).contains(&largest_of_small.unwrap()),
        "{largest_of_small:?}"
    );

    // Once the values are large, a chunk has few of them.
    let last = chunks.iter().rfind(|chunk| !chunk.kvs.is_empty()).unwrap();
    assert!(last.kvs.len() <= 3, "{} pairs", last.kvs.len());
}

fn list_at(revision: i64) -> RangeRequest {
    RangeRequest {
        revision,
        ..prefixed("k")
    }
}

#[tokio::test(start_paused = true)]
async fn unsupported_range_streams_are_refused() {
    let server = TestMember::start(&[]).await;
    assert_eq!(server.put("k", "").await, 2);
    server.put("k", "").await;
    server.kv().compact(compact_at(3)).await.unwrap();

    let refusals = [
        RangeRequest {
            sort_order: SortOrder::Descend.into(),
            ..prefixed("k")
        },
        RangeRequest {
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Mod.into(),
            ..prefixed("k")
        },
        RangeRequest {
            sort_target: SortTarget::Value.into(),
            ..prefixed("k")
        },
        RangeRequest {
            min_mod_revision: 1,
            ..prefixed("k")
        },
        RangeRequest {
            max_mod_revision: 1,
            ..prefixed("k")
        },
        RangeRequest {
            min_create_revision: 1,
            ..prefixed("k")
        },
        RangeRequest {
            max_create_revision: 1,
            ..prefixed("k")
        },
    ];
    for request in refusals {
        let status = chunks(&server, request.clone()).await.unwrap_err();
        assert_eq!(
            status.code(),
            Code::Unimplemented,
            "{request:?}: {status:?}"
        );
    }

    let mut kv = server.kv();
    refused(kv.range_stream(list_at(2)).await, EtcdError::Compacted);
    refused(kv.range_stream(list_at(4)).await, EtcdError::FutureRev);
    let without_key = RangeRequest {
        key: "".into(),
        ..list_at(0)
    };
    refused(kv.range_stream(without_key).await, EtcdError::EmptyKey);
    let unknown_order = RangeRequest {
        sort_order: 9,
        ..list_at(0)
    };
    refused(
        kv.range_stream(unknown_order).await,
        EtcdError::InvalidSortOption,
    );
}

/// Writes during the stream are not included, and a watch can continue at the revision in the header.
#[tokio::test(start_paused = true)]
async fn all_chunks_read_one_revision() {
    let server = TestMember::start(&[]).await;
    for n in 0..200 {
        server.put(&format!("k/{n:03}"), vec![b'v'; 100_000]).await;
    }

    let mut stream = server
        .kv()
        .range_stream(prefixed("k/"))
        .await
        .unwrap()
        .into_inner();
    let first = stream.message().await.unwrap().unwrap();
    let mut kvs = first.range_response.unwrap().kvs;

    server.kv().put(put("k/199", "changed")).await.unwrap();
    server.put("k/1995", "new").await;
    server.kv().delete_range(delete("k/198")).await.unwrap();

    let mut last = None;
    while let Some(chunk) = stream.message().await.unwrap() {
        let chunk = chunk.range_response.unwrap();
        kvs.extend(chunk.kvs.clone());
        last = Some(chunk);
    }

    let last = last.unwrap();
    assert_eq!(
        (kvs.len(), last.count, last.header.unwrap().revision),
        (200, 200, 201)
    );
    assert!(kvs.iter().all(|pair| pair.value.len() == 100_000));
}

#[tokio::test(start_paused = true)]
async fn compaction_ends_a_range_stream() {
    let server = TestMember::start(&[]).await;
    for n in 0..200 {
        server.put(&format!("k/{n:03}"), vec![b'v'; 100_000]).await;
    }

    let mut stream = server
        .kv()
        .range_stream(prefixed("k/"))
        .await
        .unwrap()
        .into_inner();
    let first = stream.message().await.unwrap().unwrap();
    let mut keys = first.range_response.unwrap().kvs.len();

    let now = server.put("k/000", "changed").await;
    compact(server.channel(), now).await;

    let end = loop {
        match stream.message().await {
            Ok(chunk) => {
                let chunk = chunk.expect("an error before the end");
                keys += chunk.range_response.unwrap().kvs.len();
            }
            Err(status) => break status,
        }
    };
    assert!(
        keys < 200,
        "all {keys} keys were sent before the compaction"
    );
    refused::<()>(Err(end), EtcdError::Compacted);
}
