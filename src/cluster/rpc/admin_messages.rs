//! The request that carries an administrative command to the controller.

use crate::error::{Error, Result};
use crate::metadata::state_machine::{Command, Reply};
use crate::protocol::{check_error_field, enum_layout, request, structs};

structs! {
    struct AdminRequest {
        command: Command,
    }

    struct AdminResponse {
        /// The reason why the command was rejected.
        error: Option<Error>,
        reply: Reply = Reply::Done,
    }
}

request!(10200: AdminRequest => AdminResponse, 0..=0, flexible 0);

// A node can send only these commands. The others are local to the controller, or have requests of their own.
enum_layout!(Command {
    CreateTopic { name, id, config, assignments } = 0,
    EnsureInternalTopic { name, id, config } = 1,
    DeleteTopicById { id } = 2,
    AddPartitions { name, total, assignments } = 3,
    UpdateTopicConfig { name, fingerprint, config } = 5,
    ChangeSettings { changes } = 6,
    AlterReassignments { targets, throttle } = 7,
    CordonNode { node, is_cordoned } = 8,
    UnregisterNode { node } = 9,
    ElectPreferredLeaders { partitions } = 10,
});

enum_layout!(Reply {
    Done = 0,
    Conflict = 1,
    Created { id } = 2,
    PartitionsAdded { previous_count } = 3,
    LeadersElected { count } = 4,
});

impl AdminRequest {
    pub(crate) fn new(command: Command) -> Result<Self> {
        if let Command::CreateTopic { config, .. }
        | Command::EnsureInternalTopic { config, .. }
        | Command::UpdateTopicConfig { config, .. } = &command
        {
            // Validate before encoding, because an invalid value may have no exact representation as text.
            config.validate()?;
        }
        Ok(Self { command })
    }
}

impl AdminResponse {
    pub(crate) fn new(result: Result<Reply>) -> Self {
        match result {
            // The sender of `EnsureInternalTopic` needs only the id.
            Ok(Reply::AlreadyExists { id, .. }) => Self { error: None, reply: Reply::Created { id } },
            Ok(reply) => Self { error: None, reply },
            Err(error) => Self { error: Some(error), ..Self::default() },
        }
    }

    pub(crate) fn into_result(self) -> Result<Reply> {
        check_error_field(self.error)?;
        Ok(self.reply)
    }
}
