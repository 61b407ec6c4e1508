//! Tests of the Raft module: golden scripts, random faults and invalid input.
//!
//! Each file in `testscripts/` is one test: a list of commands, each followed by a report of what
//! the cluster did. `script.rs` lists the commands. After an intended change, run
//! `UPDATE_GOLDEN=1 cargo test -p kvstore-raft --lib tests` to rewrite the reports, and
//! commit only differences that you understand. Every call into a node is checked by
//! `test_util::check_step` and by the cluster-wide properties in `checks.rs`. `random.rs` explains
//! how to replay a failed seed.
//!
//! # Where each rule is tested
//!
//! The paper's Figure 2 and sections 5 and 8:
//!
//! | rule | script or test |
//! |---|---|
//! | persistent state is durable before responding | `election_vote_is_sent_after_it_is_durable`, `append_is_acknowledged_once_per_turn_after_the_write`, `term_is_durable_before_any_message_uses_it`, `restart_node_begins_as_follower_with_its_term_and_vote` |
//! | AppendEntries 1: stale term | `term_stale_request_is_rejected_with_the_current_term` |
//! | AppendEntries 2: no match | `append_without_a_match_is_rejected` |
//! | AppendEntries 3, 4: conflict, append | `append_conflict_truncates_the_log`, `append_duplicate_partial_or_empty_truncates_nothing` |
//! | AppendEntries 5: commit | `append_commits_no_further_than_its_last_entry` |
//! | RequestVote 1: stale term | `term_stale_request_is_rejected_with_the_current_term` |
//! | RequestVote 2: not yet voted, and log up to date | `election_each_server_votes_once_per_term`, `vote_for_a_candidate_with_an_older_log_is_rejected`, `vote_requested_from_a_pre_candidate_is_granted` |
//! | all servers: apply | `replicate_entry_stored_on_a_majority_is_committed_and_applied`, `log::tests::apply_returns_each_committed_entry_once_in_order` |
//! | all servers: higher term (5.1) | `term_higher_in_any_message_is_adopted`, `term_change_drops_unsent_votes_and_acknowledgements` |
//! | followers: timeout (5.2) | `election_starts_after_the_election_timeout`, `election_timer_restarts_when_a_vote_is_sent`, `election_timer_is_not_reset_without_granting_a_vote`, `append_rejection_still_resets_the_election_timer` |
//! | candidates: start election (5.2) | `election_requests_are_sent_after_the_self_vote_is_durable` |
//! | candidates: majority (5.2) | `election_needs_a_majority_of_the_full_cluster`, `election_winner_sends_heartbeats_immediately`, `election_votes_that_arrive_during_a_retry_still_count` |
//! | candidates: another leader (5.2) | `election_candidate_follows_the_leader_of_its_term` |
//! | candidates: split vote, timeout (5.2, 5.6) | `election_split_vote_is_retried_in_a_later_term`, `election_timeout_starts_when_the_requests_are_sent`, `random::election_with_slow_disks_is_won_in_few_terms` |
//! | leaders: append, reply when applied (5.3) | `replicate_entry_stored_on_a_majority_is_committed_and_applied`, `propose_beyond_the_uncommitted_limit_is_rejected_until_a_commit` |
//! | leaders: send from nextIndex, retry (5.3) | `replicate_resends_lost_entries_indefinitely`, `replicate_detects_the_loss_of_a_full_window`, `replicate_batch_within_its_limit_is_contiguous`, `replicate_paused_for_a_follower_without_a_link` |
//! | leaders: decrement nextIndex (5.3, Figure 7) | `replicate_conflict_takes_one_round_trip_per_term`, `replicate_repairs_every_follower_log_of_figure_7`, `replicate_ignores_late_rejections_and_acknowledgements`, `commit_ignores_acknowledgements_of_an_earlier_term` |
//! | leaders: commit only in the current term (5.4.2, Figure 8) | `commit_of_earlier_terms_needs_an_entry_of_the_current_term`, `commit_in_the_current_term_keeps_stale_nodes_from_winning` |
//! | election restriction (5.4.1) | `vote_for_a_candidate_with_an_older_log_is_rejected` |
//! | followers and candidates crash (5.5) | `replicate_catches_up_a_restarted_follower`, `append_duplicate_partial_or_empty_truncates_nothing` |
//! | Figure 3, the five properties (5.4.3) | `checks.rs` around every call; `append_from_a_second_leader_of_a_term_is_dropped`, `append_that_contradicts_committed_entries_is_dropped` |
//! | client finds the leader (8) | `propose_to_a_follower_is_rejected` |
//! | no-op, reads (8) | `read_waits_for_a_commit_in_the_current_term`, `read_waits_for_a_round_that_begins_after_it`, `read_is_not_confirmed_by_a_round_from_an_earlier_term` |
//!
//! The thesis:
//!
//! | section | script |
//! |---|---|
//! | 3.10 leadership transfer | `transfer_*` |
//! | 4.2.3 disruptive servers | `stickiness_*`, `transfer_flag_overrides_leader_stickiness` |
//! | 6.2 routing, check-quorum | `quorum_*`, `slow_links::leader_with_saturated_links_does_not_step_down`, `propose_to_a_follower_is_rejected` |
//! | 6.3 exactly once | `checks.rs` checks that no entry is repeated or dropped; the state machine implements sessions |
//! | 6.4 read-only queries | `read_*`, `follower_reads::*` |
//! | 9.6 pre-vote | `pre_vote_*`, `higher_term_of_a_follower_deposes_the_leader_once` |
//! | 10.2.1 writing to the leader's disk in parallel | `replicate_leader_counts_itself_only_after_its_disk_write`, `replicate_majority_without_the_leaders_disk_commits` |
//!
//! This implementation's failover rules, and known pitfalls from other implementations. Tests that
//! are not scripts are in `src/server/`, `tests/slow/cluster/`, `tests/slow/faults/`, `tests/quick/components/` or
//! `tests/quick/simulation/`.
//!
//! | rule or pitfall | script or test |
//! |---|---|
//! | a refused redial or a higher boot number counts as evidence of a death, but a lost link does not | `evidence_requires_more_than_a_lost_link`, `refused_redial_reports_the_peer_dead_once`, `redial_that_reaches_a_later_boot_reports_the_peer_dead`, `restarted_node_is_linked_again_and_its_previous_boot_reported_dead` |
//! | an exiting node may still accept a connection and then reset it | `exiting_node_is_reported_dead_once_its_listener_closes`, `redial_closed_early_is_retried_immediately_then_quickly_then_with_backoff` |
//! | followers detect the leader's death at the same time | `evidence_of_a_dead_leader_starts_staggered_pre_votes` |
//! | the first follower has the shorter log, or asks before the others have evidence | `evidence_and_a_longer_log_start_the_pre_vote_early`, `evidence_keeps_the_turns_if_the_rejected_candidate_can_win`, `evidence_turns_a_recent_rejection_into_a_grant`, `evidence_does_not_revive_an_old_pre_vote` |
//! | a message from the leader cancels evidence of its death | `evidence_is_discarded_when_the_leader_sends_a_message` |
//! | connection resets by a middlebox are mistaken for a death | `link_of_the_leader_reset_every_50_ms_causes_no_election`, `links_reset_all_the_time_cause_no_election`, `redial_that_reaches_the_same_boot_clears_the_suspicion` |
//! | a higher boot number is trusted only from the node itself | `forged_boot_number_is_rejected_and_the_real_node_links_afterwards`, `unverified_claim_does_not_affect_the_existing_link` |
//! | unread or partly received messages, and local pauses, must not cause an election | `unread_bytes_from_the_leader_postpone_the_election`, `partial_frame_counts_as_unread_while_bytes_keep_arriving`, `trickling_frame_counts_as_unread_for_a_limited_time`, `entries_that_take_longer_to_arrive_than_a_timeout_cause_no_election`, `follower_stopped_for_longer_than_a_timeout_causes_no_election` |
//! | leader stickiness and its exceptions | `stickiness_*`, `transfer_flag_overrides_leader_stickiness`, `held_pre_vote_*` |
//! | partial and one-way partitions | `pre_vote_from_a_partially_partitioned_node_is_rejected`, `pre_vote_keeps_a_partitioned_node_from_raising_its_term`, `quorum_leader_without_a_majority_steps_down` |
//! | pre-vote and check-quorum deadlock; a node with a low term can never be elected | `vote_requested_from_a_pre_candidate_is_granted`, `pre_vote_rejection_with_a_higher_term_updates_the_term` |
//! | stale pre-vote responses; granting a pre-vote must not reset the timer | `pre_vote_response_from_an_earlier_round_is_ignored`, `pre_vote_granted_changes_nothing_at_the_voter` |
//! | a follower times out while catching up; back-to-back elections | `append_rejection_still_resets_the_election_timer`, `election_timer_restarts_when_a_vote_is_sent` |
//! | votes from non-members | `vote_from_a_non_member_is_not_counted`, `hostile_message_with_the_local_id_is_ignored` |
//! | a peer uses an unsupported protocol version | `invalid_input_is_closed_with_a_reject_if_its_header_is_valid` |
//! | a leader that lost its majority and has the longest log | `quorum_former_leader_with_the_longest_log_does_not_block_elections` |
//! | one black-holed peer blocks the others | `heartbeats_continue_while_another_follower_is_unresponsive`, and the bus's `blocked_link_does_not_delay_heartbeats_to_other_nodes` |
//! | a heartbeat behind more than one AppendEntries | `replicate_window_shrinks_when_a_heartbeat_is_late`, `replicate_window_grows_while_heartbeats_are_on_time`, `slow_links::heartbeat_on_a_slow_link_waits_behind_one_append_only` |
//! | election timeouts fall into lockstep | `election_simultaneous_candidates_do_not_stay_in_lockstep`, `random::failover_by_timeout_rarely_needs_three_elections`, `random::failover_with_evidence_is_fast_and_rarely_needs_three_elections` |
//! | a request waits for a leader for at most 150 ms, within the client's deadline | `request_without_a_leader_is_parked_and_then_rejected`, `parked_request_is_rejected_well_before_its_client_gives_up`, `request_parked_a_second_time_gains_no_time`, `request_with_no_time_left_is_not_parked` |
//! | a waiting request is served by the next leader, or dropped with its connection | `request_parked_until_a_leader_is_elected_is_served`, `parked_request_is_dropped_with_its_connection` |
//! | a request waits if its client found the current leader unresponsive | `request_that_reports_the_leader_as_unresponsive_is_parked`, `request_that_reports_an_unresponsive_leader_of_a_later_term_is_parked`, `request_that_names_the_present_leader_unresponsive_in_an_earlier_term_is_parked` |
//! | waiting requests are limited in number and size | `number_of_parked_requests_follows_the_memory`, `parked_requests_are_limited_by_their_bytes_too` |
//! | time arithmetic overflows | `quorum_leader_paused_for_weeks_steps_down_once`, `clocks::deadlines_near_the_maximum_instant_do_not_wrap` |
//! | a transfer accepts writes, never ends, or reaches the wrong node | `transfer_to_a_lagging_follower_waits_for_it_to_catch_up`, `transfer_that_times_out_is_abandoned`, `transfer_to_a_follower_that_does_not_keep_up_is_abandoned_within_a_second`, `transfer_ends_when_the_link_to_its_target_is_lost`, `transfer_invalid_request_is_rejected`, `transfer_timeout_now_from_a_non_leader_is_ignored` |
//! | TimeoutNow arrives late, early, or at a node that then dies | `transfer_late_timeout_now_does_not_depose_the_leader`, `transfer_timeout_now_is_resent_once_the_target_catches_up`, `transfer_timeout_now_is_resent_on_a_replaced_link`, `transfer_timeout_now_is_accepted_by_a_pre_candidate`, `transfer_ends_when_the_target_dies_after_timeout_now` |
//! | leader stickiness blocks a transfer, or a transfer blocks reads | `transfer_flag_overrides_leader_stickiness`, `transfer_flag_applies_to_one_term_only`, `transfer_does_not_stop_reads` |
//!
//! The `members_*` scripts test membership changes (thesis chapter 4).
//!
//! Snapshots (paper section 7) are tested in `snapshots.rs`, compacted logs in `log.rs`, and
//! snapshots on complete nodes in `tests/quick/components/replica/taking_snapshots.rs`.
//!
//! The remaining scripts cover failure detection (`evidence_*`, `held_pre_vote_*`, `unread_*`),
//! bootstrap (`bootstrap_*`), small clusters (`single_node_*`, `two_node_*`) and invalid messages
//! (`hostile_*`).

mod checks;
mod clocks;
mod cluster;
mod follower_reads;
mod forge;
mod random;
mod report;
mod script;
mod simulation;
mod slow_links;
mod snapshots;
mod stalls;
mod suspicion;

/// Declares one test per script, and the list `SCRIPTS` of their names.
macro_rules! scripts {
    ($($name:ident)*) => {
        const SCRIPTS: &[&str] = &[$(stringify!($name)),*];
        $(#[test] fn $name() { script::check(stringify!($name)); })*
    };
}

scripts! {
    term_higher_in_any_message_is_adopted
    term_stale_request_is_rejected_with_the_current_term
    term_is_durable_before_any_message_uses_it
    term_change_drops_unsent_votes_and_acknowledgements
    restart_node_begins_as_follower_with_its_term_and_vote
    restart_keeps_a_vote_for_node_zero
    restart_with_only_the_bootstrap_entry_elects_and_serves
    restart_ex_leader_learns_of_the_higher_term
    restart_entries_read_before_a_truncation_are_not_applied
    restart_ex_leader_elected_again_steps_down_only_once
    election_starts_after_the_election_timeout
    election_requests_are_sent_after_the_self_vote_is_durable
    election_vote_is_sent_after_it_is_durable
    election_each_server_votes_once_per_term
    election_winner_sends_heartbeats_immediately
    election_needs_a_majority_of_the_full_cluster
    election_candidate_follows_the_leader_of_its_term
    election_simultaneous_candidates_do_not_stay_in_lockstep
    election_split_vote_is_retried_in_a_later_term
    election_votes_that_arrive_during_a_retry_still_count
    election_timeout_starts_when_the_requests_are_sent
    election_timer_restarts_when_a_vote_is_sent
    election_timer_is_not_reset_without_granting_a_vote
    election_timer_of_a_candidate_is_not_reset_by_a_higher_term
    election_pre_vote_response_does_not_overtake_a_vote
    vote_for_a_candidate_with_an_older_log_is_rejected
    vote_requested_from_a_pre_candidate_is_granted
    vote_from_a_non_member_is_not_counted
    vote_is_rejected_once_the_term_has_a_leader
    append_without_a_match_is_rejected
    append_conflict_truncates_the_log
    append_duplicate_partial_or_empty_truncates_nothing
    append_commits_no_further_than_its_last_entry
    append_is_acknowledged_once_per_turn_after_the_write
    append_rejection_still_resets_the_election_timer
    append_that_contradicts_committed_entries_is_dropped
    append_from_a_second_leader_of_a_term_is_dropped
    heartbeat_response_does_not_wait_for_the_disk
    heartbeat_that_commits_beyond_the_log_is_dropped
    heartbeats_continue_while_another_follower_is_unresponsive
    replicate_entry_stored_on_a_majority_is_committed_and_applied
    replicate_leader_counts_itself_only_after_its_disk_write
    replicate_majority_without_the_leaders_disk_commits
    replicate_resends_lost_entries_indefinitely
    replicate_detects_the_loss_of_a_full_window
    replicate_window_grows_while_heartbeats_are_on_time
    replicate_window_shrinks_when_a_heartbeat_is_late
    replicate_batch_within_its_limit_is_contiguous
    replicate_conflict_takes_one_round_trip_per_term
    replicate_repairs_every_follower_log_of_figure_7
    replicate_ignores_late_rejections_and_acknowledgements
    replicate_catches_up_a_follower_from_disk
    replicate_catches_up_a_restarted_follower
    replicate_paused_for_a_follower_without_a_link
    commit_of_earlier_terms_needs_an_entry_of_the_current_term
    commit_in_the_current_term_keeps_stale_nodes_from_winning
    commit_ignores_acknowledgements_of_an_earlier_term
    commit_index_sent_to_a_follower_is_limited_to_its_match_index
    propose_beyond_the_uncommitted_limit_is_rejected_until_a_commit
    propose_to_a_follower_is_rejected
    read_waits_for_a_commit_in_the_current_term
    read_waits_for_a_round_that_begins_after_it
    read_on_a_leader_without_a_majority_is_never_confirmed
    read_is_not_confirmed_by_a_round_from_an_earlier_term
    read_is_not_confirmed_by_a_late_response
    read_on_a_deposed_leader_must_be_retried
    read_batches_on_a_follower_share_one_request
    read_on_a_follower_is_not_served_by_an_earlier_response
    read_on_a_follower_is_requested_again_without_a_response
    read_on_a_lagging_follower_does_not_wait_for_a_heartbeat
    read_on_a_follower_is_retried_when_the_leader_changes
    read_rejected_by_a_former_leader_makes_the_follower_forget_it
    read_on_a_follower_is_rejected_when_the_leader_steps_down
    read_rejection_from_a_non_leader_is_ignored
    read_rejection_for_an_earlier_term_is_ignored
    transfer_to_an_up_to_date_follower_is_immediate
    transfer_to_a_lagging_follower_waits_for_it_to_catch_up
    transfer_to_a_follower_that_does_not_keep_up_is_abandoned_within_a_second
    transfer_that_times_out_is_abandoned
    transfer_ends_when_the_link_to_its_target_is_lost
    transfer_invalid_request_is_rejected
    transfer_does_not_stop_reads
    transfer_grant_of_an_earlier_round_starts_no_election
    transfer_of_a_leaving_leader_skips_a_voter_without_a_link
    transfer_in_progress_grants_no_pre_vote_to_another_node
    transfer_flag_applies_to_one_term_only
    transfer_flag_overrides_leader_stickiness
    transfer_timeout_now_from_a_non_leader_is_ignored
    transfer_of_a_leaving_leader_picks_the_most_up_to_date_follower
    transfer_to_a_leaving_voter_is_the_last_choice
    transfer_deadline_is_shortened_when_the_leader_leaves
    transfer_late_timeout_now_does_not_depose_the_leader
    transfer_timeout_now_is_accepted_by_a_pre_candidate
    transfer_timeout_now_is_resent_once_the_target_catches_up
    transfer_timeout_now_is_resent_on_a_replaced_link
    transfer_ends_when_the_target_dies_after_timeout_now
    stickiness_follower_with_an_active_leader_rejects_candidates
    stickiness_leader_with_a_fresh_quorum_rejects_candidates
    quorum_leader_without_a_majority_steps_down
    quorum_leader_with_a_responsive_majority_stays
    quorum_leader_whose_appends_are_acknowledged_stays
    quorum_contact_is_dated_from_the_start_of_the_round
    quorum_former_leader_with_the_longest_log_does_not_block_elections
    quorum_leader_paused_for_weeks_steps_down_once
    pre_vote_keeps_a_partitioned_node_from_raising_its_term
    pre_vote_from_a_partially_partitioned_node_is_rejected
    pre_vote_granted_changes_nothing_at_the_voter
    pre_vote_with_an_older_log_or_term_is_rejected
    pre_vote_rejection_with_a_higher_term_updates_the_term
    pre_vote_response_from_an_earlier_round_is_ignored
    pre_vote_rejected_by_a_majority_ends_the_campaign
    higher_term_of_a_follower_deposes_the_leader_once
    evidence_of_a_dead_leader_starts_staggered_pre_votes
    evidence_requires_more_than_a_lost_link
    evidence_is_discarded_when_the_leader_sends_a_message
    evidence_once_discarded_is_not_the_cause_of_a_later_election
    evidence_of_a_dead_follower_starts_no_election
    evidence_makes_a_leaving_voter_campaign_last
    evidence_and_a_longer_log_start_the_pre_vote_early
    evidence_keeps_the_turns_if_the_rejected_candidate_can_win
    evidence_turns_a_recent_rejection_into_a_grant
    evidence_does_not_revive_an_old_pre_vote
    held_pre_vote_is_granted_on_evidence
    held_pre_vote_is_rejected_when_the_link_is_back
    held_pre_vote_waits_again_for_each_lost_link
    held_pre_vote_that_is_repeated_gets_one_response
    held_pre_vote_is_rejected_after_ten_milliseconds
    held_pre_vote_is_rejected_when_the_leader_sends_a_message
    held_pre_vote_gets_a_response_when_the_voter_campaigns
    unread_bytes_from_the_leader_postpone_the_election
    unread_bytes_keep_a_leader_whose_heartbeats_are_behind_a_large_entry
    unread_bytes_from_the_leader_never_shorten_the_timeout
    unread_bytes_stop_counting_once_they_brought_no_heartbeat
    unread_bytes_keep_counting_while_the_leader_is_not_overdue
    unread_bytes_keep_counting_while_the_leader_sends_results
    unread_messages_lost_with_a_replaced_link_postpone_the_election
    members_learner_gets_only_committed_entries_and_is_in_no_quorum
    members_voter_is_added_when_the_entry_is_appended
    members_one_change_at_a_time_and_one_voter_at_a_time
    members_change_waits_for_a_commit_in_the_current_term
    members_truncated_change_restores_the_previous_configuration
    members_learner_votes_before_it_learns_of_its_promotion
    members_learner_never_campaigns
    members_learner_forgets_an_unresponsive_leader
    members_removed_voter_gets_heartbeats_until_the_removal_commits
    members_change_of_an_earlier_term_is_committed_by_the_no_op
    members_additions_by_successive_leaders_cannot_both_commit
    members_removals_by_successive_leaders_cannot_both_commit
    members_candidate_outside_the_local_configuration_gets_a_vote
    members_shrinking_to_two_voters_needs_the_crashed_leader
    members_vote_does_not_carry_over_to_a_replacement_directory
    members_late_response_from_a_replaced_directory_is_ignored
    members_voter_promoted_during_a_read_round_can_confirm_it
    members_transfer_leaves_a_pending_change_to_the_next_leader
    bootstrap_node_campaigns_immediately_and_wins
    single_node_commits_after_its_disk_write
    two_node_cluster_needs_both_nodes
    hostile_implausibly_high_term_is_not_adopted
    hostile_message_with_the_local_id_is_ignored
    hostile_unsolicited_responses_are_dropped
    hostile_vote_before_the_request_was_sent_is_dropped
}

#[test]
fn every_script_file_has_a_test() {
    let directory =
        std::fs::read_dir(script::directory()).expect("the script directory is readable");
    let mut found: Vec<_> = directory.map(|file| file.expect("a file").file_name()).collect();
    let mut listed = SCRIPTS.to_vec();
    found.sort();
    listed.sort_unstable();
    assert_eq!(found, listed);
}
