// Draws the tools' pictures as SVG, from shapes and text.
#pragma once

#include <fmt/format.h>

#include <fstream>
#include <string>
#include <utility>

#include "tersum/error.hpp"

namespace tersum::tools {

/// A picture on a white ground. Places are in pixels, from the top left corner.
class Picture {
 public:
  Picture(double width, double height) {
    add("<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {:.0f} {:.0f}\" width=\"{:.0f}\" "
        "height=\"{:.0f}\" font-family=\"Helvetica, Arial, sans-serif\">\n",
        width, height, width, height);
    rectangle(0, 0, width, height, "white");
  }

  void rectangle(double x, double y, double width, double height, const char* colour) {
    add("<rect x=\"{:.1f}\" y=\"{:.1f}\" width=\"{:.1f}\" height=\"{:.1f}\" fill=\"{}\"/>\n", x, y,
        width, height, colour);
  }
  void circle(double x, double y, double radius, const char* colour) {
    add("<circle cx=\"{:.1f}\" cy=\"{:.1f}\" r=\"{:.1f}\" fill=\"{}\"/>\n", x, y, radius, colour);
  }
  void segment(double x1, double y1, double x2, double y2, const char* colour, double width = 1) {
    add("<line x1=\"{:.1f}\" y1=\"{:.1f}\" x2=\"{:.1f}\" y2=\"{:.1f}\" stroke=\"{}\" "
        "stroke-width=\"{:g}\"/>\n",
        x1, y1, x2, y2, colour, width);
  }
  /// Draws a horizontal line.
  void line(double x1, double x2, double y, const char* colour) { segment(x1, y, x2, y, colour); }
  /// Writes `words` as they are, whatever they mean in XML. `anchor` is "start", "middle" or "end".
  void text(double x, double y, const std::string& words, int size = 11,
            const char* anchor = "start") {
    add(R"(<text x="{:.1f}" y="{:.1f}" font-size="{}" text-anchor="{}" fill="#333333">)", x, y,
        size, anchor);
    text_ += escaped(words) + "</text>\n";
  }

  /// Error System if the file cannot be written.
  void write(const std::string& path) const {
    std::ofstream file(path);
    file << text_ << "</svg>\n";
    file.close();
    if (!file) throw Error(Code::System, "cannot write " + path);
  }

 private:
  static std::string escaped(const std::string& words) {
    std::string safe;
    for (const char letter : words) {
      if (letter == '<') {
        safe += "&lt;";
      } else if (letter == '>') {
        safe += "&gt;";
      } else if (letter == '&') {
        safe += "&amp;";
      } else {
        safe += static_cast<unsigned char>(letter) < ' ' ? ' ' : letter;  // XML has no controls.
      }
    }
    return safe;
  }

  template <class... Values>
  void add(fmt::format_string<Values...> format, Values&&... values) {
    text_ += fmt::format(format, std::forward<Values>(values)...);
  }

  std::string text_;
};

}  // namespace tersum::tools
