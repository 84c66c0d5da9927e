// The factories of the methods of this tree; registry.cpp lists them.
#pragma once

#include <memory>

#include "compressors/wire/wire_ids.hpp"
#include "tersum/compressor.hpp"

namespace tersum::compressors {

/// Each reads its parameters; Error InvalidArgument for values out of range.
std::shared_ptr<const Compressor> make_none(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_float16(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_bfloat16(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_topk(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_randomk(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_qint(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_lean(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_sign(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_fp8(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_mxfp8(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_mxfp4(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_nvfp4(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_qsgd(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_natural(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_nuqsgd(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_onebit(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_twobit(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_ecq(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_three_lc(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_threshold(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_dryden(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_sbc(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_wangni(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_adacomp(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_sidco(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_gaussiank(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_randomblock(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_chunkedtopk(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_countsketch(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_sketchml(SpecParameters& parameters);

// With rounds:
std::shared_ptr<const Compressor> make_powersgd(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_acpsgd(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_terngrad(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_signsgd(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_cltk(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_gtopk(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_dgc(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_oktopk(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_intsgd(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_thc(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_atomo(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_gradiveq(SpecParameters& parameters);
std::shared_ptr<const Compressor> make_demo(SpecParameters& parameters);

}  // namespace tersum::compressors
