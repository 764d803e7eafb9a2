//! Formats responses about members.

use prost::Message as _;
use serde::Serialize;
use stentor_proto::etcdserverpb::{Member, MemberAddResponse, MemberListResponse, ResponseHeader};

use super::fields::FieldWriter;
use super::{OutputFormat, Printer, line};
use crate::json;

/// A change of the members.
#[derive(Debug)]
pub(crate) struct MemberChange {
    /// The words before "cluster" in the message, such as `updated in`.
    pub(crate) done: &'static str,
    pub(crate) id: u64,
    /// The new member, if the response contains one.
    pub(crate) added: Option<Member>,
    /// The members after the change.
    pub(crate) members: MemberListResponse,
}

impl Printer {
    pub(crate) fn members(&self, response: &MemberListResponse) -> Vec<u8> {
        match self.format {
            OutputFormat::Json => self.members_json(None, response).into(),
            OutputFormat::Fields => self.fields(|f| {
                f.header(response.header);
                for member in &response.members {
                    member_fields(member, f);
                }
            }),
            OutputFormat::Protobuf => response.encode_to_vec(),
            OutputFormat::Simple | OutputFormat::Table => {
                let columns = [
                    "ID",
                    "Status",
                    "Name",
                    "Peer Addrs",
                    "Client Addrs",
                    "Is Learner",
                ];
                self.rows(&columns, response.members.iter().map(member_cells))
            }
        }
    }

    pub(crate) fn member_change(&self, change: &MemberChange) -> Vec<u8> {
        let MemberChange {
            done,
            id,
            added,
            members,
        } = change;

        match (self.format, added) {
            (OutputFormat::Simple, _) => {
                let cluster = members.header.unwrap_or_default().cluster_id;
                line(format_args!("Member {id:16x} {done} cluster {cluster:16x}"))
            }
            (OutputFormat::Json, _) => self.members_json(added.clone(), members).into(),
            (OutputFormat::Protobuf, Some(_)) => {
                let MemberListResponse { header, members } = members.clone();
                MemberAddResponse {
                    header,
                    member: added.clone(),
                    members,
                }
                .encode_to_vec()
            }
            // Other changes are formatted like a list of members.
            (OutputFormat::Protobuf, None) | (OutputFormat::Fields | OutputFormat::Table, _) => {
                self.members(members)
            }
        }
    }

    /// Formats the member list, and the added `member` if there is one.
    fn members_json(&self, member: Option<Member>, response: &MemberListResponse) -> String {
        let MemberListResponse { header, members } = response.clone();
        let header = header.unwrap_or_default();
        if !self.hex {
            // `MemberAddResponse` serves for all responses: without `member`, its JSON is that of a plain list.
            return json::line(MemberAddResponse {
                header: Some(header),
                member,
                members,
            });
        }

        // Zero fields are omitted from the JSON, so zeroing the ids in `rest` leaves only their hexadecimal forms.
        let header = HexHeader {
            cluster_id: format!("{:x}", header.cluster_id),
            member_id: format!("{:x}", header.member_id),
            rest: ResponseHeader {
                cluster_id: 0,
                member_id: 0,
                ..header
            },
        };
        json::line(HexMembers {
            header,
            member: member.map(HexMember::of),
            members: members.into_iter().map(HexMember::of).collect(),
        })
    }
}

/// The JSON for `--hex`, whose ids are hexadecimal strings. The numeric ids in each `rest` are zeroed to omit them.
#[derive(Serialize)]
struct HexMembers {
    header: HexHeader,
    #[serde(skip_serializing_if = "json::is_empty")]
    member: Option<HexMember>,
    #[serde(skip_serializing_if = "json::is_empty")]
    members: Vec<HexMember>,
}

#[derive(Serialize)]
struct HexHeader {
    cluster_id: String,
    member_id: String,
    #[serde(flatten)]
    rest: ResponseHeader,
}

#[derive(PartialEq, Serialize)]
struct HexMember {
    #[serde(rename = "ID")]
    id: String,
    #[serde(flatten)]
    rest: Member,
}

impl HexMember {
    fn of(member: Member) -> HexMember {
        HexMember {
            id: format!("{:x}", member.id),
            rest: Member { id: 0, ..member },
        }
    }
}

fn member_cells(member: &Member) -> Vec<String> {
    // A member has no name until its first start.
    let status = if member.name.is_empty() {
        "unstarted"
    } else {
        "started"
    };

    vec![
        format!("{:x}", member.id),
        status.to_owned(),
        member.name.clone(),
        member.peer_ur_ls.join(","),
        member.client_ur_ls.join(","),
        member.is_learner.to_string(),
    ]
}

fn member_fields(member: &Member, f: &mut FieldWriter) {
    f.id("ID", member.id);
    f.quoted("Name", &member.name);
    for url in &member.peer_ur_ls {
        f.quoted("PeerURL", url);
    }
    for url in &member.client_ur_ls {
        f.quoted("ClientURL", url);
    }
    f.field("IsLearner", member.is_learner);
    f.blank();
}
