"""The engine: a spec is compiled to rules, and the rules are applied to the kernel.

The code uses these terms:

- facts: What the compiler needs to know about a namespace, such as its families, resolvers and users.
- intent: What all specs of a namespace ask for, with every default, name and keyword spelled out.
- pass: One step of the compiler, which adds the rules for one kind of traffic.
- program: The chains, rules and routes compiled from the intent, independent of any backend. In the guides, "program"
  has its usual meaning, as in "other programs' rules".
- plan: A program rendered for one backend. It is the desired state of a namespace.
- capture: One decision of a spec: which traffic it selects, and whether that is proxied, forwarded, rejected or direct.
- managed, foreign: Created by meshnet, or by other software.
- per-pod programs: ``meshnet-init`` and ``meshnet-cni``, which start once for each pod.

In the code, a *sender* is whoever a packet comes from. Messages and the manual call that the client.
"""
