use stentor_proto::historypb::{ChangesRequest, DiffRequest, RangeAtRequest, VersionsRequest};

use crate::history::calls::HistoryCalls;
use crate::history::{Difference, History, Moment, Scan, Stamp, Version};
use crate::keyspace::Namespace;
use crate::{Error, ErrorKind, IntoBytes, KeyRange, Result, Revision};

impl History {
    /// Returns the revision of a moment, and the time at which that revision was made. Pass the result to several
    /// reads to make them consistent with each other.
    ///
    /// # Errors
    /// Returns the errors of [`History`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn resolve(&self, moment: impl Into<Moment>) -> Result<Stamp> {
        let mut calls = HistoryCalls::new(&self.client);
        let response = calls.resolve(Some(moment.into())).await?;
        Stamp::from_wire(response.at)
    }

    /// Returns the oldest revision that can be read. It may differ between members.
    ///
    /// # Errors
    /// Returns the errors of [`History`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn oldest(&self) -> Result<Stamp> {
        let response = HistoryCalls::new(&self.client).resolve(None).await?;
        Stamp::from_wire(response.oldest)
    }

    /// Reads the kept versions of a key, newest first, including its deletions.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// for version in client.history().versions("/app/db").read_all().await? {
    ///     println!("{:?} wrote {:?} at {:?}", version.user, version.kv.value_str(), version.time);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn versions(&self, key: impl IntoBytes) -> Scan<Version> {
        let mut calls = HistoryCalls::new(&self.client);
        let key = key.into_bytes();

        Scan::new(move |keys_only, output| async move {
            let namespace = calls.client.namespace.clone();
            let mut request = VersionsRequest {
                key: namespace.key(key)?,
                keys_only,
                ..VersionsRequest::default()
            };

            loop {
                let page = calls.page(&request).await?;
                let versions = convert_each(page.versions, &namespace, Version::from_wire)?;
                let oldest_revision = versions.last().map(|version| version.kv.mod_revision());
                output.send(versions).await?;

                if !page.more {
                    return Ok(());
                }
                let Some(oldest_revision) = oldest_revision else {
                    let text = "an empty page that is not the last one";
                    return Err(Error::with(ErrorKind::Protocol, text));
                };
                request.before_revision = oldest_revision.get();
            }
        })
    }

    /// Reads the kept changes of a range that were made after a revision, newest first. Pass [`Revision::ZERO`] for all
    /// of them, and ask [`oldest`](Self::oldest) how far back they go.
    pub fn changes(&self, range: KeyRange, after: Revision) -> Scan<Version> {
        let mut calls = HistoryCalls::new(&self.client);

        Scan::new(move |keys_only, output| async move {
            let namespace = calls.client.namespace.clone();
            let (key, range_end) = namespace.to_wire(range.covering())?;
            let mut request = ChangesRequest {
                key,
                range_end,
                keys_only,
                prev_kv: !keys_only,
                newest_first: true,
                ..Default::default()
            };

            loop {
                let page = calls.page(&request).await?;
                let mut changes = convert_each(page.changes, &namespace, Version::from_change)?;
                changes.retain(|version| {
                    version.kv.mod_revision() > after && range.contains(version.kv.key())
                });
                output.send(changes).await?;

                if !page.more {
                    return Ok(());
                }
                let Some(next) = page.next else {
                    let text = "a page without a position";
                    return Err(Error::with(ErrorKind::Protocol, text));
                };
                if next.revision <= after.get() {
                    return Ok(());
                }
                request.start = Some(next);
            }
        })
    }

    /// Reads the keys of a range as they were at a moment, in key order.
    pub fn list(&self, range: KeyRange, at: impl Into<Moment>) -> Scan<Version> {
        let mut calls = HistoryCalls::new(&self.client);
        let mut at = at.into();

        Scan::new(move |keys_only, output| async move {
            let namespace = calls.client.namespace.clone();
            for part in range.parts() {
                let (key, range_end) = namespace.to_wire(&part)?;
                let mut request = RangeAtRequest {
                    key,
                    range_end,
                    keys_only,
                    ..RangeAtRequest::default()
                };

                loop {
                    request.at = Some(at.to_wire());
                    let page = calls.page(&request).await?;
                    // Pin later pages to this revision. A relative moment such as `Now` would resolve differently for
                    // each page.
                    at = Stamp::from_wire(page.at)?.into();

                    let versions = convert_each(page.versions, &namespace, Version::from_wire)?;
                    output.send(versions).await?;

                    if page.next_key.is_empty() {
                        break;
                    }
                    request.key = page.next_key;
                }
            }
            Ok(())
        })
    }

    /// Reads the keys of a range whose value or lease differs between two moments, in key order. `to` may be earlier
    /// than `from`. A key that was changed and then changed back is left out; [`changes`](Self::changes) reports every
    /// change.
    pub fn diff(
        &self,
        range: KeyRange,
        from: impl Into<Moment>,
        to: impl Into<Moment>,
    ) -> Scan<Difference> {
        let mut calls = HistoryCalls::new(&self.client);
        let mut from = from.into();
        let mut to = to.into();

        Scan::new(move |keys_only, output| async move {
            let namespace = calls.client.namespace.clone();
            for part in range.parts() {
                let (key, range_end) = namespace.to_wire(&part)?;
                let mut request = DiffRequest {
                    key,
                    range_end,
                    keys_only,
                    ..DiffRequest::default()
                };

                loop {
                    request.from = Some(from.to_wire());
                    request.to = Some(to.to_wire());
                    let page = calls.page(&request).await?;
                    // Pin later pages to these revisions. A relative moment such as `Now` would resolve differently for
                    // each page.
                    from = Stamp::from_wire(page.from)?.into();
                    to = Stamp::from_wire(page.to)?.into();

                    let differences =
                        convert_each(page.differences, &namespace, Difference::from_wire)?;
                    output.send(differences).await?;

                    if page.next_key.is_empty() {
                        break;
                    }
                    request.key = page.next_key;
                }
            }
            Ok(())
        })
    }
}

/// Converts the messages of a page.
fn convert_each<M, T>(
    messages: Vec<M>,
    namespace: &Namespace,
    convert: impl Fn(M, &Namespace) -> Result<T>,
) -> Result<Vec<T>> {
    messages
        .into_iter()
        .map(|message| convert(message, namespace))
        .collect()
}
