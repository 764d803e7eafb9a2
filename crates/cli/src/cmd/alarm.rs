use stentor_client::raw::Client;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{AlarmRequest, AlarmResponse, AlarmType};

use super::refuse_arguments;
use crate::failure::Result;
use crate::print::{OutputFormat, show};
use crate::session::Session;

/// List and disarm alarms, such as a full disk or corrupt data
#[derive(Debug, clap::Subcommand)]
pub(crate) enum AlarmCommand {
    /// List the alarms
    #[command(alias = "ls")]
    List {
        #[arg(hide = true)]
        none: Vec<String>,
    },
    /// Disarm all alarms
    Disarm {
        #[arg(hide = true)]
        none: Vec<String>,
    },
}

/// Requests the alarms of all members.
pub(crate) async fn list(client: &Client) -> stentor_client::raw::Result<AlarmResponse> {
    client
        .call(AlarmRequest {
            action: AlarmAction::Get.into(),
            ..Default::default()
        })
        .await
}

impl AlarmCommand {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_format(OutputFormat::Table)?;

        let response = match self {
            AlarmCommand::List { none } => {
                refuse_arguments(&none, "alarm list command accepts no arguments")?;
                list(&session.connect().await?).await?
            }
            AlarmCommand::Disarm { none } => {
                refuse_arguments(&none, "alarm disarm command accepts no arguments")?;
                disarm_all(&session.connect().await?).await?
            }
        };
        show(session.printer.alarms(&response))
    }
}

/// Disarms the alarms one by one, and returns the alarms that were disarmed.
async fn disarm_all(client: &Client) -> Result<AlarmResponse> {
    let mut disarmed = AlarmResponse::default();
    for alarm in list(client).await?.alarms {
        if alarm.alarm == i32::from(AlarmType::None) {
            continue;
        }

        let request = AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        disarmed.alarms.extend(client.call(request).await?.alarms);
    }
    Ok(disarmed)
}
