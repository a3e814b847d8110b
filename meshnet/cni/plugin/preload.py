"""Loads the modules that a session otherwise imports on first use.

Import this before entering a pod's user namespace, where meshnet's files may be unreadable.
"""

import meshnet.compat
import meshnet.compiler.intent.combine
import meshnet.compiler.istio.dns
import meshnet.compiler.istio.interfaces
import meshnet.compiler.istio.order
import meshnet.compiler.istio.tproxy
import meshnet.compiler.passes.captures
import meshnet.compiler.passes.order
import meshnet.compiler.passes.reject
import meshnet.compiler.passes.seal
import meshnet.compiler.pipeline
import meshnet.kernel.early_demux
import meshnet.kernel.host_facts
import meshnet.kernel.localnet
import meshnet.kernel.modules
import meshnet.kernel.netfilter.label_names
import meshnet.kernel.netfilter.nft
import meshnet.kernel.netlink.address_conflicts
import meshnet.kernel.netlink.conntrack
import meshnet.kernel.netlink.routes
import meshnet.kernel.node
import meshnet.kernel.process.fork
import meshnet.model.spec
import meshnet.reconciler.conntrack.affected
import meshnet.reconciler.conntrack.first_seal
import meshnet.reconciler.conntrack.zones
import meshnet.reconciler.kernel_support.early_demux
import meshnet.reconciler.kernel_support.fallback
import meshnet.reconciler.kernel_support.refusals
import meshnet.reconciler.leftovers
import meshnet.reconciler.managed_rules
import meshnet.reconciler.mode_switch
import meshnet.reconciler.nft_observe
import meshnet.reconciler.nft_reconcile
import meshnet.reconciler.restorable
import meshnet.reconciler.unreadable
import meshnet.render.ipset
import meshnet.render.nftables
import meshnet.render.plan
import meshnet.render.rewrite
import meshnet.rules.contexts
import meshnet.rules.fields
import meshnet.rules.terminating  # noqa: F401
