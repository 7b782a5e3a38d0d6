//! The results of the lines that `produce` has sent.

use crate::output::describe_error;

#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) acknowledged: u64,
    /// The failure with the lowest line number. All earlier lines were acknowledged.
    pub(crate) first_failure: Option<Failure>,
}

pub(crate) struct Failure {
    pub(crate) line_number: u64,
    pub(crate) error: String,
}

impl Outcome {
    pub(crate) fn fail(&mut self, line_number: u64, error: &(dyn std::error::Error + 'static)) {
        if let Some(first) = &self.first_failure
            && first.line_number <= line_number
        {
            return;
        }
        self.first_failure = Some(Failure { line_number, error: describe_error(error) });
    }
}
