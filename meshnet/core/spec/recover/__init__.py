"""Recover a pod's spec from its rules, because ``meshnet-init`` and the CNI plugin store none.

Most settings leave several rules, and any one of them counts. So the recovered spec usually still asks for a rule that
the pod has lost. A setting whose only rule is gone can't be recovered.
"""
