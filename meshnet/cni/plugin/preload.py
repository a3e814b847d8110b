"""Loads the modules that a session otherwise imports on first use.

Import this before entering a pod's user namespace, where meshnet's files may be unreadable.
"""

import meshnet.compat
import meshnet.core.compiler.intent.combine
import meshnet.core.compiler.istio.dns
import meshnet.core.compiler.istio.interfaces
import meshnet.core.compiler.istio.order
import meshnet.core.compiler.istio.tproxy
import meshnet.core.compiler.passes.backend
import meshnet.core.compiler.passes.captures
import meshnet.core.compiler.passes.closed_ports
import meshnet.core.compiler.passes.order
import meshnet.core.compiler.passes.refusal_log
import meshnet.core.compiler.passes.reject
import meshnet.core.compiler.passes.seal
import meshnet.core.compiler.pipeline
import meshnet.core.kernel.close_wait
import meshnet.core.kernel.early_demux
import meshnet.core.kernel.host_facts
import meshnet.core.kernel.localnet
import meshnet.core.kernel.modules
import meshnet.core.kernel.netfilter.gvisor_tables
import meshnet.core.kernel.netfilter.label_names
import meshnet.core.kernel.netfilter.mixed_tables
import meshnet.core.kernel.netfilter.nft
import meshnet.core.kernel.netlink.address_conflicts
import meshnet.core.kernel.netlink.conntrack
import meshnet.core.kernel.netlink.routes
import meshnet.core.kernel.node
import meshnet.core.kernel.node_probe
import meshnet.core.kernel.process.fork
import meshnet.core.model.spec
import meshnet.core.reconciler.conntrack.affected
import meshnet.core.reconciler.conntrack.older
import meshnet.core.reconciler.conntrack.zones
import meshnet.core.reconciler.kernel_support.early_demux
import meshnet.core.reconciler.kernel_support.fallback
import meshnet.core.reconciler.kernel_support.gvisor
import meshnet.core.reconciler.kernel_support.refusals
import meshnet.core.reconciler.leftovers
import meshnet.core.reconciler.managed_rules
import meshnet.core.reconciler.mode_switch
import meshnet.core.reconciler.nft_observe
import meshnet.core.reconciler.nft_reconcile
import meshnet.core.reconciler.read_record
import meshnet.core.reconciler.record
import meshnet.core.reconciler.restorable
import meshnet.core.reconciler.unreadable
import meshnet.core.render.ipset
import meshnet.core.render.nftables
import meshnet.core.render.plan
import meshnet.core.render.rewrite
import meshnet.core.rules.contexts
import meshnet.core.rules.fields
import meshnet.core.rules.terminating
import meshnet.core.spec.load
import meshnet.core.spec.warnings  # noqa: F401
