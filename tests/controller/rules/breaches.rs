//! The ways in which a run can break a rule. `planted.rs` has a fault for each, which the rule must catch.

use serde::Serialize;
use strum::VariantArray;

/// Its name in kebab case begins the name of a violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, VariantArray)]
#[serde(rename_all = "kebab-case")]
pub enum Breach {
    PlanExceedsApproval,
    LeaderApprovesHarm,
    WarningReachesNoPerson,
    ServerAdmittedWithoutApproval,
    RemovedServerJoinedWithoutApproval,
    LastReplicaErasedWithoutAcknowledgement,
    ReplicaGivenUpWithoutApproval,

    ActionBeginsOutsideWindow,
    SlotsMoveTooFast,
    RolloutCountsUnmovedSlots,

    DoneButDoesNotHold,
    NoPlanButDoesNotHold,
    FailedButServersRun,
    RollbackLeavesServer,

    KeysLostWithoutReport,

    RepeatedRequestIsAnother,
    RetryGetsOtherResult,
    RetryIsAppliedAgain,

    InvalidTopology,
    HistoryIsWrong,
    SlotHasTwoWorkers,
    TopologyFloods,
    FenceDoesNotRise,
    LeaseGrantedTwice,
    EndedLeaseIsAccepted,
    RequestFails,
    Panic,

    RequestStandsStill,
    WaitsInVain,
    WaitsForEndedRequest,
    RequestsWaitForEachOther,
    QueuedApprovalLapses,
    VoidRequestStaysOpen,
    PersonAndWaitDisagree,
    GoesOnWithoutNeededPerson,
    LeaseOutlastsMover,
    ReleaseNeverEnds,
    StoppingWorkerKeepsSlots,

    Unannounced,
    AnnouncedTwice,
    ProblemWithoutFault,

    ProblemGetsNoPlan,
    OutageWaits,

    PlanRepeats,
    OutdatedListStarts,
    RequestNeverEnds,
    ProblemNeverEnds,
    OutageNeverEnds,
    NewestListDoesNotHold,
    NeverAtRest,
}

impl Breach {
    pub const fn rule(self) -> u8 {
        match self {
            Self::PlanExceedsApproval
            | Self::LeaderApprovesHarm
            | Self::WarningReachesNoPerson
            | Self::ServerAdmittedWithoutApproval
            | Self::RemovedServerJoinedWithoutApproval
            | Self::LastReplicaErasedWithoutAcknowledgement
            | Self::ReplicaGivenUpWithoutApproval => 1,
            Self::ActionBeginsOutsideWindow | Self::SlotsMoveTooFast | Self::RolloutCountsUnmovedSlots => 2,
            Self::DoneButDoesNotHold
            | Self::NoPlanButDoesNotHold
            | Self::FailedButServersRun
            | Self::RollbackLeavesServer => 3,
            Self::KeysLostWithoutReport => 4,
            Self::RepeatedRequestIsAnother | Self::RetryGetsOtherResult | Self::RetryIsAppliedAgain => 5,
            Self::InvalidTopology
            | Self::HistoryIsWrong
            | Self::SlotHasTwoWorkers
            | Self::TopologyFloods
            | Self::FenceDoesNotRise
            | Self::LeaseGrantedTwice
            | Self::EndedLeaseIsAccepted
            | Self::RequestFails
            | Self::Panic => 6,
            Self::RequestStandsStill
            | Self::WaitsInVain
            | Self::WaitsForEndedRequest
            | Self::RequestsWaitForEachOther
            | Self::QueuedApprovalLapses
            | Self::VoidRequestStaysOpen
            | Self::PersonAndWaitDisagree
            | Self::GoesOnWithoutNeededPerson
            | Self::LeaseOutlastsMover
            | Self::ReleaseNeverEnds
            | Self::StoppingWorkerKeepsSlots => 7,
            Self::Unannounced | Self::AnnouncedTwice | Self::ProblemWithoutFault => 8,
            Self::ProblemGetsNoPlan | Self::OutageWaits => 9,
            Self::PlanRepeats
            | Self::OutdatedListStarts
            | Self::RequestNeverEnds
            | Self::ProblemNeverEnds
            | Self::OutageNeverEnds
            | Self::NewestListDoesNotHold
            | Self::NeverAtRest => 10,
        }
    }
}
