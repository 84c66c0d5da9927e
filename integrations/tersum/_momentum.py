"""Momentum belongs to the optimizer or to compressors, which apply it before they leave something out. Twice learns nothing."""

from ._output import warn


def _is_plain(group):
    """v = m v + g, as SGD has it. (Other optimizers mean something else by momentum.)"""
    return "dampening" in group and not (group["dampening"] or group.get("nesterov") or group.get("maximize"))


def _first(group):
    """OneCycleLR and CyclicLR begin at their largest momentum. A resumed job must take that, not the one that it has loaded."""
    return group.get("momentum", 0) and group.get("max_momentum", group["momentum"])


def momentum_of(optimizer):
    """What compressors can take over: the momentum that SGD has for all parameters; or 0."""
    found = {_first(group) if _is_plain(group) else 0 for group in optimizer.param_groups}
    return float(found.pop()) if len(found) == 1 else 0.0


def left_to_compressors(optimizer):
    """The parameters for which the optimizer has no momentum, so that a compressor's is not undone."""
    return {parameter for group in optimizer.param_groups if not group.get("momentum") for parameter in group["params"]}


def momenta_to_undo(optimizer, momenta):
    """Those of `momenta` that the library must undo: all but those that the optimizer, with a momentum of 0, leaves to compressors.

    momenta: {parameter: momentum that its compressor applies}. ValueError if that does not go with this optimizer."""
    momenta = {parameter: momentum for parameter, momentum in momenta.items() if momentum}
    for group in optimizer.param_groups:
        for momentum in {momenta[parameter] for parameter in group["params"] if parameter in momenta}:
            if "dampening" not in group:
                raise ValueError(f"the compressor applies momentum, which does not go with {type(optimizer).__name__}: use SGD, or "
                        "another compressor")
            if group.get("momentum") and not (_is_plain(group) and momentum in (group["momentum"], _first(group))):
                raise ValueError(f"the compressor applies a momentum of {momentum:g} in place of the optimizer's, which is "
                        f"{group['momentum']:g}: make them equal, without nesterov, dampening and maximize")
    left = left_to_compressors(optimizer)
    return {parameter: momentum for parameter, momentum in momenta.items() if parameter not in left}


def warn_if_too_coarse(optimizer, counters):
    """Adam divides by the size of past gradients. What arrives seldom and in bursts looks large to it, and learns slowly."""
    sent, dense = counters["sent_bytes"], counters["dense_bytes"]
    if "betas" in optimizer.defaults and 15 * sent < dense:  # preset:tune sends a fourteenth
        warn(f"tersum: {type(optimizer).__name__} learns more slowly from gradients that are compressed "
             f"{dense / max(1, sent):.0f} times. Compare the loss with that of "
             '"preset:lean"; see docs/reference/compressors.md', stacklevel=2)
