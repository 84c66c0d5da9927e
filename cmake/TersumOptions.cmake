# Compile options that every target of this tree shares: link tersum_options PRIVATE.
if(NOT CMAKE_BUILD_TYPE AND NOT CMAKE_CONFIGURATION_TYPES)
  set(CMAKE_BUILD_TYPE Release CACHE STRING "Build type" FORCE)
endif()
if(CMAKE_CXX_COMPILER_ID STREQUAL GNU AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 13)
  message(FATAL_ERROR "Tersum needs g++ 13 or newer, and ${CMAKE_CXX_COMPILER} is ${CMAKE_CXX_COMPILER_VERSION}. "
    "Name a newer one in CXX, and use a new build directory. docs/reference/building.md says where to get one.")
endif()
set(CMAKE_C_STANDARD 23)
set(CMAKE_C_STANDARD_REQUIRED ON)
set(CMAKE_CXX_STANDARD 23)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)  # There are no modules, and a scanned source is left out of unity builds.
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)

find_program(TERSUM_CCACHE ccache)
if(TERSUM_CCACHE AND NOT CMAKE_CXX_COMPILER_LAUNCHER)
  # With relative paths the presets share the objects that they have in common.
  set(CMAKE_CXX_COMPILER_LAUNCHER env CCACHE_BASEDIR=${PROJECT_SOURCE_DIR} ${TERSUM_CCACHE})
  set(CMAKE_C_COMPILER_LAUNCHER ${CMAKE_CXX_COMPILER_LAUNCHER})
  set(CMAKE_CUDA_COMPILER_LAUNCHER ${CMAKE_CXX_COMPILER_LAUNCHER})
endif()

# Sources are compiled several at a time: from scratch that takes a third of the time. Whoever changes one of them often
# is quicker with OFF.
option(CMAKE_UNITY_BUILD "Compile several sources at a time" ON)
set(CMAKE_UNITY_BUILD_BATCH_SIZE 28)

# tersum_unity_by_folder(<target> [<folder>+<folder>...]): each folder's sources are compiled together, so a new file changes
# no other folder's. Folders that a + joins are compiled together too, which spares their common headers and templates.
function(tersum_unity_by_folder target)
  set_target_properties(${target} PROPERTIES UNITY_BUILD_MODE GROUP)
  get_target_property(sources ${target} SOURCES)
  foreach(source IN LISTS sources)
    cmake_path(ABSOLUTE_PATH source)
    cmake_path(RELATIVE_PATH source OUTPUT_VARIABLE path)
    string(REGEX MATCH "^[a-z]+" folder ${path})
    if("${ARGN}" MATCHES "(^|;)(([a-z+]+\\+)?${folder}(\\+[a-z+]+)?)(;|$)")
      string(REPLACE + _ folder ${CMAKE_MATCH_2})
    endif()
    set_source_files_properties(${source} PROPERTIES UNITY_GROUP ${folder})
  endforeach()
endfunction()

add_library(tersum_options INTERFACE)
set(warnings -Wall -Wextra -Wconversion -Wshadow)
if(CMAKE_UNITY_BUILD AND CMAKE_CXX_COMPILER_ID STREQUAL GNU)
  list(APPEND warnings $<$<COMPILE_LANGUAGE:CXX>:-Wno-subobject-linkage>)  # which takes these sources for headers
endif()
# Compressors promise the same bits on every machine and device: no silent fusing of multiply and add.
target_compile_options(tersum_options INTERFACE
  "$<$<COMPILE_LANGUAGE:C,CXX>:${warnings};-ffp-contract=off>"
  "$<$<COMPILE_LANGUAGE:CUDA>:-fmad=false;-Xcompiler=-Wall,-ffp-contract=off>")

if(CMAKE_CXX_COMPILER_ID STREQUAL GNU)  # collects its garbage less often: up to 800 MB, and 7 % quicker
  target_compile_options(tersum_options INTERFACE $<$<COMPILE_LANGUAGE:CXX>:--param=ggc-min-heapsize=800000>)
endif()

if(CMAKE_CXX_COMPILER_ID STREQUAL GNU)  # or small functions of a shared library stay calls
  target_compile_options(tersum_options INTERFACE $<$<COMPILE_LANGUAGE:CXX>:-fno-semantic-interposition>)
endif()

# For tests, and for code whose speed does not matter. They build in little more than half the time.
set(TERSUM_QUICK_BUILD -Og)
if(TERSUM_SANITIZE MATCHES address AND CMAKE_CXX_COMPILER_ID STREQUAL GNU)
  list(APPEND TERSUM_QUICK_BUILD --param=asan-instrumentation-with-call-threshold=200)
endif()
set(TERSUM_QUICK_BUILD "$<$<AND:$<COMPILE_LANGUAGE:CXX>,$<NOT:$<CONFIG:Debug>>>:${TERSUM_QUICK_BUILD}>")

# tersum_control_code(<target>): mostly decisions, and a few simple loops. Presets for developers set TERSUM_QUICK, and
# build it like the tests. Every other build optimises the whole library alike.
function(tersum_control_code target)
  if(TERSUM_QUICK)
    target_compile_options(${target} PRIVATE "${TERSUM_QUICK_BUILD}")
  endif()
endfunction()

if(TERSUM_SANITIZE)
  add_compile_options(-fsanitize=${TERSUM_SANITIZE} -fno-omit-frame-pointer -fno-sanitize-recover=all)
  add_link_options(-fsanitize=${TERSUM_SANITIZE})
  if(TERSUM_SANITIZE MATCHES "address,undefined")
    # These checks would take as long to compile as all the rest; AddressSanitizer finds most of what they find.
    add_compile_options(-fno-sanitize=vptr,object-size,return,nonnull-attribute,returns-nonnull-attribute)
  endif()
  if(TERSUM_SANITIZE MATCHES "thread")
    add_compile_options(-Wno-tsan)  # Asio has fences, which g++ only warns about
  endif()
endif()

# tersum_room(<name> SOURCES ... [ROOMS ...] [LIBS ...]): the static library tersum_<name> of one room. ROOMS are the
# other rooms that it may include; every room may include include/tersum.
function(tersum_room name)
  cmake_parse_arguments(ROOM "" "" "SOURCES;ROOMS;LIBS" ${ARGN})
  add_library(tersum_${name} STATIC ${ROOM_SOURCES})
  target_link_libraries(tersum_${name} PUBLIC tersum_include PRIVATE tersum_options)
  target_link_libraries(tersum_${name} PUBLIC ${ROOM_LIBS})
  foreach(room IN LISTS ROOM_ROOMS)
    target_link_libraries(tersum_${name} PUBLIC tersum_${room})
  endforeach()
  target_include_directories(tersum_${name} PUBLIC $<BUILD_INTERFACE:${TERSUM_ROOMS_DIR}/${name}>)
endfunction()

# Each room's headers are included as "<room>/file.hpp"; only rooms that a target links are on its path.
set(TERSUM_ROOMS_DIR ${CMAKE_BINARY_DIR}/rooms)
foreach(room compressors scheduler transport src cuda)
  file(MAKE_DIRECTORY ${TERSUM_ROOMS_DIR}/${room})
  file(CREATE_LINK ${CMAKE_CURRENT_SOURCE_DIR}/${room} ${TERSUM_ROOMS_DIR}/${room}/${room} SYMBOLIC)
endforeach()
