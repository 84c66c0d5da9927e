#include "perf/charts.hpp"

#include <algorithm>
#include <array>
#include <cmath>
#include <optional>
#include <sstream>
#include <vector>

#include "src/tools/picture.hpp"

namespace tersum::perf {
namespace {

using nlohmann::ordered_json;
using tools::Picture;

constexpr std::array kColours = {"#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00",
                                 "#56b4e9", "#7a5195", "#a6761d", "#8fbc5a"};
constexpr const char *kBlack = "#1b1b1b", *kGrey = "#c4c4c4", *kGrid = "#e8e8e8";
constexpr double kLeft = 70, kWidth = 640, kHeight = 300, kTop = 96, kChartHeight = 390;
constexpr double kLetterWidth = 6.2, kLineHeight = 18;
constexpr double kExact = 1e-6;  // Smaller errors come from the rounding of sums.

struct Point {
  double x = 0, y = 0;
};

/// One form of a call, or one compressor.
struct Series {
  std::string name;
  std::vector<Point> times = {};   ///< Microseconds against bytes.
  std::optional<Point> gain = {};  ///< Against the error, at the run's largest size.
  const char* colour = kGrey;
};

std::string plain(double value) {
  std::ostringstream text;
  text << value;
  return text.str();
}

std::string time_name(double us) {
  if (us >= 1e6) return plain(us / 1e6) + " s";
  return us >= 1e3 ? plain(us / 1e3) + " ms" : plain(us) + " us";
}

std::string size_name(double bytes) {
  constexpr std::array kUnits = {" B", " KiB", " MiB", " GiB"};
  std::size_t unit = 0;
  for (; bytes >= 1023.5 && unit + 1 < kUnits.size(); ++unit) bytes /= 1024;
  return plain(std::round(10 * bytes) / 10) + kUnits[unit];
}

/// A logarithmic axis, which ends at ticks.
class Axis {
 public:
  /// Has ticks at powers of ten, and on a short range also at their doubles and halves.
  static Axis decimal(const std::vector<double>& values) {
    const auto [least, most] = std::ranges::minmax(values);
    std::vector<double> ticks;
    for (int power = -12; power <= 12; ++power) {
      for (const double digit : {1, 2, 5}) {
        if (digit == 1 || most < 500 * least) ticks.push_back(digit * std::pow(10.0, power));
      }
    }
    return {ticks, least / 1.05, most * 1.05};
  }

  /// Has ticks at powers of two, of which it skips some on a long range.
  static Axis binary(const std::vector<double>& values) {
    const auto [least, most] = std::ranges::minmax(values);
    const int step = 1 + static_cast<int>(std::log2(most / least) / 12);
    std::vector<double> ticks;
    for (int power = 0; power <= 48; power += step) ticks.push_back(std::ldexp(1.0, power));
    return most < 2 * least ? Axis(ticks, least / 1.5, most * 1.5) : Axis(ticks, least, most);
  }

  const std::vector<double>& ticks() const { return ticks_; }
  /// Returns 0 for the first tick and anything below it, and 1 for the last.
  double share(double value) const {
    return std::log(std::max(value / ticks_.front(), 1.0)) /
           std::log(ticks_.back() / ticks_.front());
  }

 private:
  Axis(const std::vector<double>& ticks, double least, double most) {
    for (const double tick : ticks) {
      if (tick <= least) ticks_.clear();
      ticks_.push_back(tick);
      if (tick >= most && ticks_.size() > 1) break;
    }
  }

  std::vector<double> ticks_;
};

/// The area of one chart in the picture.
struct Frame {
  Axis x, y;
  double top;

  Point place(Point point) const {
    return {kLeft + kWidth * x.share(point.x), top + kHeight * (1 - y.share(point.y))};
  }

  template <class XName, class YName>
  void draw(Picture& picture, const std::string& title, const std::string& x_title,
            const XName& x_name, const YName& y_name) const {
    picture.text(kLeft, top - 16, title, 13);
    for (const double tick : x.ticks()) {
      const double at = place({tick, 0}).x;
      picture.segment(at, top, at, top + kHeight, kGrid);
      picture.text(at, top + kHeight + 18, x_name(tick), 11, "middle");
    }
    for (const double tick : y.ticks()) {
      const double at = place({0, tick}).y;
      picture.line(kLeft, kLeft + kWidth, at, kGrid);
      picture.text(kLeft - 8, at + 4, y_name(tick), 11, "end");
    }
    picture.text(kLeft + kWidth / 2, top + kHeight + 38, x_title, 11, "middle");
  }
};

Series& series_named(std::vector<Series>& all, const std::string& name) {
  const auto found = std::ranges::find(all, name, &Series::name);
  return found != all.end() ? *found : all.emplace_back(Series{name});
}

/// Shaped methods round sizes down, so the rows of one size are those with one `asked_bytes`.
std::vector<Series> compressors_of(const ordered_json& results) {
  std::vector<Series> all{{.name = "dense", .colour = kBlack}};
  for (const ordered_json& row : results) {
    const double asked = row.at("asked_bytes");
    std::vector<Point>& dense = all.front().times;
    if (dense.empty() || dense.back().x != asked) dense.push_back({asked, row.at("dense_time_us")});
    Series& series = series_named(all, row.at("compressor"));
    series.times.push_back({asked, row.at("time_us")});
    const ordered_json& error = row.at("relative_l2_error");
    if (asked == results.back().at("asked_bytes") && error.is_number() &&
        std::isfinite(error.get<double>())) {
      series.gain = Point{error, row.at("gain")};
    }
  }
  return all;
}

std::vector<Series> forms_of(const ordered_json& results) {
  std::vector<Series> all;
  for (const ordered_json& row : results) {
    const double bytes = row.at("size_bytes");
    for (const std::string key : {"out_of_place", "in_place"}) {
      const ordered_json& form = row.at(key);
      if (form.is_null() || bytes == 0) continue;
      const std::string name = key == "in_place" ? "in place" : "out of place";
      series_named(all, name).times.push_back({bytes, form.at("time_us")});
      if (!form.contains("nccl")) continue;
      series_named(all, "NCCL, " + name).times.push_back({bytes, form.at("nccl").at("time_us")});
    }
  }
  return all;
}

/// If the colours do not suffice, they go to the compressors that no other one beats in both gain
/// and error. Without errors they go to those that are fastest at the largest size.
void give_colours(std::vector<Series>& all) {
  const auto is_beaten = [&](const Series& one) {
    return std::ranges::any_of(all, [&](const Series& other) {
      return other.gain &&
             (!one.gain || (other.gain->y > one.gain->y && other.gain->x <= one.gain->x));
    });
  };
  std::vector<Series*> chosen;
  for (Series& series : all) {
    if (series.colour == kGrey) chosen.push_back(&series);
  }
  if (chosen.size() > kColours.size()) {
    std::erase_if(chosen, [&](const Series* series) { return is_beaten(*series); });
    std::ranges::sort(chosen, {}, [](const Series* series) {
      if (series->gain) return std::pair(0.0, series->gain->x);
      return std::pair(-series->times.back().x, series->times.back().y);
    });
    chosen.resize(std::min(chosen.size(), kColours.size()));
  }
  for (std::size_t i = 0; i < chosen.size(); ++i) chosen[i]->colour = kColours[i];
  std::ranges::stable_partition(all, [](const Series& series) { return series.colour != kGrey; });
}

void draw_times(Picture& picture, const std::vector<Series>& all) {
  std::vector<double> sizes, times;
  for (const Series& series : all) {
    for (const Point& point : series.times) {
      sizes.push_back(point.x);
      times.push_back(std::max(point.y, 1e-3));
    }
  }
  if (sizes.empty()) return;
  const Frame frame{Axis::binary(sizes), Axis::decimal(times), kTop};
  frame.draw(picture, "Time of a call", "size", size_name, time_name);
  for (auto series = all.rbegin(); series != all.rend(); ++series) {  // Grey lies below colours.
    const double width = series->colour == kGrey ? 1 : 2;
    for (std::size_t i = 0; i < series->times.size(); ++i) {
      const Point at = frame.place(series->times[i]);
      picture.circle(at.x, at.y, 1 + width, series->colour);
      if (i == 0) continue;
      const Point before = frame.place(series->times[i - 1]);
      picture.segment(before.x, before.y, at.x, at.y, series->colour, width);
    }
  }
}

void draw_legend(Picture& picture, const std::vector<Series>& all) {
  for (std::size_t i = 0; i < all.size(); ++i) {
    const double y = kTop + 8 + kLineHeight * static_cast<double>(i);
    const bool is_rest = all[i].colour == kGrey;
    picture.circle(kLeft + kWidth + 30, y - 4, 4, all[i].colour);
    picture.text(kLeft + kWidth + 40, y,
                 is_rest ? std::to_string(all.size() - i) + " others" : all[i].name);
    if (is_rest) return;
  }
}

/// Writes a name on a side of its point where it covers nothing. In a crowd only colours get names.
void write_names(Picture& picture, const Frame& frame, const std::vector<Series>& all) {
  struct Box {
    double left, right, y;
  };
  std::vector<Box> taken;
  const auto count_covered = [&](const Box& box) {
    return std::ranges::count_if(taken, [&](const Box& other) {
      return box.left < other.right && other.left < box.right && std::abs(box.y - other.y) < 11;
    });
  };
  for (const Series& series : all) {
    if (!series.gain) continue;
    const Point at = frame.place(*series.gain);
    taken.push_back({at.x - 3, at.x + 3, at.y});
  }
  for (const Series& series : all) {
    if (!series.gain) continue;
    const auto [x, y] = frame.place(*series.gain);
    if (series.colour == kGrey && count_covered({x - 6, x + 6, y}) > 1) continue;
    const double width = kLetterWidth * static_cast<double>(series.name.size());
    const auto write = [&](double anchor_x, double at_y, double share_on_left, const char* anchor) {
      const double left = anchor_x - share_on_left * width;
      const Box box{left, left + width, at_y};
      if (left < kLeft || count_covered(box) > 0) return false;
      picture.text(anchor_x, at_y + 4, series.name, 11, anchor);
      taken.push_back(box);
      return true;
    };
    if (write(x + 8, y, 0, "start") || write(x - 8, y, 1, "end")) continue;
    write(x + 4, y - 12, 1, "end");
  }
}

void draw_gains(Picture& picture, const std::vector<Series>& all) {
  std::vector<double> errors, gains{1};
  bool has_exact = false;
  for (const Series& series : all) {
    if (!series.gain) continue;
    gains.push_back(series.gain->y);
    has_exact = has_exact || series.gain->x < kExact;
    if (series.gain->x >= kExact) errors.push_back(series.gain->x);
  }
  if (errors.empty()) errors.push_back(1);
  if (has_exact) errors.push_back(std::ranges::min(errors) / 10);  // Its tick stands for 0.
  const Frame frame{Axis::decimal(errors), Axis::decimal(gains), kTop + kChartHeight};
  const auto error_name = [&](double tick) {
    return has_exact && tick == frame.x.ticks().front() ? "exact" : plain(tick);
  };
  frame.draw(picture, "Gain over the dense call at " + size_name(all.front().times.back().x),
             "relative L2 error of one call", error_name,
             [](double gain) { return plain(gain) + "x"; });
  const double even = frame.place({0, 1}).y;
  picture.line(kLeft, kLeft + kWidth, even, kBlack);
  picture.text(kLeft + kWidth + 8, even + 4, "as fast as dense");
  for (auto series = all.rbegin(); series != all.rend(); ++series) {
    if (!series->gain) continue;
    const Point at = frame.place({series->gain->x < kExact ? 0 : series->gain->x, series->gain->y});
    picture.circle(at.x, at.y, series->colour == kGrey ? 3 : 4.5, series->colour);
  }
  write_names(picture, frame, all);
}

}  // namespace

void write_charts(const ordered_json& document, const std::string& path) {
  const ordered_json& results = document.at("results");
  std::vector<Series> all =
      document.at("compressors").empty() ? forms_of(results) : compressors_of(results);
  give_colours(all);
  std::size_t letters = 12;
  for (const Series& series : all) letters = std::max(letters, series.name.size());
  const bool has_gains = std::ranges::any_of(all, [](const Series& one) { return !!one.gain; });
  Picture picture(kLeft + kWidth + 60 + kLetterWidth * static_cast<double>(letters),
                  kTop - 30 + kChartHeight * (has_gains ? 2 : 1));
  const auto word = [&](const char* key) { return document.value(key, std::string()); };
  picture.text(
      kLeft, 28,
      word("collective") + " of " + word("dtype") + " on " + document.at("ranks").dump() + " ranks",
      16);
  picture.text(kLeft, 46,
               "transport " + word("transport") +
                   (word("device").empty() ? "" : "; " + word("device")) +
                   (word("emulation").empty() ? "" : "; emulated: " + word("emulation")));
  draw_times(picture, all);
  draw_legend(picture, all);
  if (has_gains) draw_gains(picture, all);
  picture.write(path);
}

}  // namespace tersum::perf
