//! The results of the lines that `produce` has sent.

use crate::output::describe_error;

/// The place of a line in the input.
#[derive(Clone, Copy, Default)]
pub(crate) struct Line {
    pub(crate) number: u64,
    /// The number of records in the lines before it.
    pub(crate) earlier_records: u64,
}

#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) acknowledged: u64,
    /// The failure with the lowest line number. All earlier lines were acknowledged.
    pub(crate) first_failure: Option<Failure>,
}

pub(crate) struct Failure {
    pub(crate) line: Line,
    pub(crate) error: String,
}

impl Outcome {
    pub(crate) fn fail(&mut self, line: Line, error: &(dyn std::error::Error + 'static)) {
        if let Some(first) = &self.first_failure
            && first.line.number <= line.number
        {
            return;
        }
        self.first_failure = Some(Failure { line, error: describe_error(error) });
    }
}
