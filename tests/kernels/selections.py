"""What the guests run. Emulation is about twenty times slower than the machine, so most lists are a choice.

A name stands for a file, or for a test in it, here or in another folder of tests. Add a feature's tests to
``FEATURES``.
"""

from __future__ import annotations

QUICK = ("-m", "not long and (not slow or on_guests)")

CI = """
    check_commands::test_demo[as-booted]
    check_modules::test_apply_chooses_a_backend_that_works
    check_modules::test_only_the_missing_module_is_named
    netns/core/test_early_demux::test_trial_agrees_with_real_connections
    netns/core/test_early_demux::test_verify_probes_the_clash
    netns/pods/test_port_clash::test_both_sides_pick_one_port
    netns/probe/test_trace::test_nftables_backend
"""
FEATURES = f"""
    {CI}
    check_commands::test_life_of_a_spec[as-booted-host-nftables]
    check_commands::test_doctor_and_explain[ipv6-off]
    check_commands::test_init_container_that_may_not_set_a_sysctl[as-booted]
    check_commands::test_run_confines_its_command[as-booted]
    check_commands::test_unwrap[as-booted]
    check_commands::test_watch_turns_early_demux_off_again[as-booted-host]
    check_conntrack
    check_modules::test_cgroups_work_on_every_kernel
    check_modules::test_commands_name_the_module[inet_diag]
    check_modules::test_up_works_without_the_packet_log[nftables-nft_log]
    leaks/test_short::test_no_kind_of_disturbance_causes_a_leak_or_a_loss
    netns/core/test_apply::test_apply_reapply_replace_remove
    netns/core/test_apply::test_remove_keeps_shared_tables
    netns/diagnosis/test_doctor_record
    netns/core/test_early_demux::test_direct_datagrams_reach_a_backend_that_is_connected_to_the_proxy
    netns/core/test_early_demux::test_redirect_to_two_addresses
    netns/hosts/test_exit_interfaces::test_nothing_leaves_when_the_tunnel_goes_down
    netns/core/test_extensions
    netns/hosts/test_localhost_replies
    netns/pods/test_meaning::test_application_and_sidecar_query_dns_from_the_same_port
    netns/pods/test_habits
    netns/pods/test_older_connections
    netns/pods/test_sysctls
    netns/pods/test_virtual_machine
    netns/core/test_new_links
    netns/proxy/test_one_policy
    netns/pods/test_port_clash::test_port_of_a_closed_connection
    netns/proxy/test_real_addresses::test_the_end_of_an_entry_cuts_no_flow
    netns/proxy/test_real_addresses::test_the_journal_is_shared_and_bounded
    netns/core/test_refusals
    netns/core/test_reject_order
    netns/core/test_routing
    netns/service/test_kernel_refusals::test_a_flood_is_bounded_and_counted
    netns/service/test_spec_sets::test_the_next_apply_moves_the_flows_of_a_killed_one
    netns/probe/test_legs
    netns/probe/test_trace::test_inbound_packet
    netns/probe/test_trace::test_long_lists
    netns/proxy/test_udp_ports
    netns/proxy/test_names::test_allowed_names_get_true_answers_and_search_lists_work
    netns/service/test_up::test_a_lan_goes_through_a_socks_server_without_udp
    netns/service/test_up::test_an_allowlist_lets_nothing_else_out
    netns/service/test_up::test_one_user_goes_through_a_proxy_with_dns
    netns/proxy/test_up_relay::test_a_closed_udp_port_is_reported_and_a_pause_keeps_the_port
    netns/probe/test_verify_policy::test_a_vpn_that_exists_beside_another_specs_proxy
"""
COMMANDS = """
    check_commands::test_life_of_a_spec[as-booted-host-nftables]
    check_commands::test_life_of_a_spec[as-booted-pod-iptables-legacy]
    check_commands::test_proxy_keeps_the_clients_address[as-booted]
    check_commands::test_run_confines_its_command[as-booted]
    check_commands::test_run_says_why_its_command_has_no_sockets[as-booted]
    check_commands::test_lab_captures_packets[as-booted]
"""


def _paths(names: str) -> tuple[str, ...]:
    def path(name: str) -> str:
        file, separator, test = name.partition("::")
        folder = "" if "/" in file else "kernels/"
        return f"tests/{folder}{file}.py{separator}{test}"

    return tuple(map(path, names.split()))


SELECTIONS: dict[str, tuple[str, ...]] = {
    "ci": (*QUICK, *_paths(CI)),
    "features": (*QUICK, *_paths(FEATURES)),
    "commands": _paths(COMMANDS),
    "no-ipv6": ("-k", "not ipv6-off", *_paths("check_commands check_lab")),
    "all": ("-m", "not long", *_paths("check_modules check_commands check_conntrack"), "tests/netns"),
}
"""Arguments for pytest. A slow test runs there only if it has the mark ``on_guests``."""
